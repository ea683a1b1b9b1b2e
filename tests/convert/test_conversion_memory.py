"""The memory that converting takes, either way, measured in a process of its own on models whose layers double."""

import ctypes
import threading
from pathlib import Path

import pytest
import torch

from tests.support.launch import run_ranks
from tests.support.quantized import save_bitsandbytes, save_fp8
from tests.support.tiny import save_tiny_llama

pytestmark = pytest.mark.slow

M_MMAP_THRESHOLD = -3  # from malloc.h
SIZES = {"hidden_size": 768, "intermediate_size": 3072, "num_attention_heads": 12, "num_key_value_heads": 12}
LAYER_MIB = (4 * 768**2 + 3 * 768 * 3072) * 4 / 2**20
LARGEST_MIB = 2 * 768 * 3072 * 4 / 2**20  # the gate and the up projection, which are one parameter


def own_mib() -> float:
    """Memory of this process that is not a mapped file."""
    lines = Path("/proc/self/status").read_text().splitlines()
    return next(int(line.split()[1]) / 1024 for line in lines if line.startswith("RssAnon"))


def peak_mib(function, *args) -> float:
    """How much more memory the process has during a call than before it."""
    before, highest, is_over = own_mib(), [0.0], threading.Event()

    def watch():
        while not is_over.wait(0.002):
            highest[0] = max(highest[0], own_mib())

    watcher = threading.Thread(target=watch)
    watcher.start()
    function(*args)
    is_over.set()
    watcher.join()
    return highest[0] - before


def peaks(rank: int, tiny_hf: Path, folder: Path, precision: str) -> tuple[float, float]:
    """MiB of converting `folder`, and of exporting the archive."""
    from nemo_aligner.convert.export.nemo_to_hf import export
    from nemo_aligner.convert.hf_to_nemo import convert

    ctypes.CDLL(None).mallopt(M_MMAP_THRESHOLD, 2**20)  # memory of freed tensors leaves the process at once
    torch.distributed.destroy_process_group()  # converters start without one
    archive, back = folder.with_suffix(".nemo"), folder.with_suffix(".back")
    # the first conversion of a process also initializes libraries
    convert(tiny_hf, archive, precision)
    export(archive, back / "tiny", precision)
    return peak_mib(convert, folder, archive, precision), peak_mib(export, archive, back / "hf", precision)


@pytest.mark.exhaustive
@pytest.mark.parametrize("precision", ["bf16", "32"])
def test_memory_is_that_of_the_model_one_way_and_of_a_tensor_the_other(tiny_hf, tmp_path, precision):
    for num_layers in (4, 8):
        folder = save_tiny_llama(tmp_path / f"{num_layers}", num_hidden_layers=num_layers, **SIZES)
        ((imported, exported),) = run_ranks(peaks, 1, tiny_hf, folder, precision)
        in_precision = num_layers * LAYER_MIB * (1 if precision == "32" else 0.5)
        assert imported <= in_precision + 4 * LARGEST_MIB
        assert exported <= 3 * LARGEST_MIB


@pytest.mark.exhaustive
@pytest.mark.parametrize("kind", ["fp8", "nf4"])
def test_dequantizing_adds_the_memory_of_a_few_tensors(tiny_hf, tmp_path, kind):
    plain = save_tiny_llama(tmp_path / "plain", num_hidden_layers=8, **SIZES)
    if kind == "fp8":
        save_fp8(plain, tmp_path / kind, [128, 128])
    else:
        pytest.importorskip("bitsandbytes")
        save_bitsandbytes(plain, tmp_path / kind, load_in_4bit=True, bnb_4bit_use_double_quant=True)
    ((imported, _),) = run_ranks(peaks, 1, tiny_hf, tmp_path / kind, "bf16")
    assert imported <= 8 * LAYER_MIB / 2 + 4 * LARGEST_MIB
