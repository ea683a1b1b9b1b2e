"""Every cast of a trained model to bf16 keeps its update, and all give the same weights."""

import shutil
from pathlib import Path

import pytest
import torch
from megatron.core import parallel_state
from megatron.core.dist_checkpointing.strategies.torch import MCoreLoadPlanner
from omegaconf import OmegaConf
from safetensors.torch import load_file, save_file

from nemo_aligner import load_policy
from nemo_aligner.convert import hf_to_nemo
from nemo_aligner.convert.export import nemo_to_hf
from nemo_aligner.convert.export.into_original import export_into_original
from nemo_aligner.errors import ConfigError
from tests.support.families import MODELS, num_layers_of
from tests.support.kept_update import IN_BF16, kept_share, weights_of
from tests.support.launch import end_layout, run_ranks
from tests.support.peft_adapters import save_adapter
from tests.support.quantized import save_fp8
from tests.support.tiers import by_tier
from tests.support.tiny import load_actor, save_tiny_llama
from tests.support.zarr_writer import writing

FILE = "model.safetensors"


def with_weights(source: Path, folder: Path, change) -> Path:
    shutil.copytree(source, folder)
    save_file({name: change(x) for name, x in load_file(source / FILE).items()}, folder / FILE, {"format": "pt"})
    return folder


def save_models(folder: Path, **model) -> Path:
    """`base` in bf16; `trained` in float32 after a small update, and its archive."""
    random = save_tiny_llama(folder / "random", **model)
    base = with_weights(random, folder / "base", torch.Tensor.bfloat16)
    with_weights(base, folder / "trained", lambda x: x.float() + 1e-4 * torch.randn(x.shape).sign())
    hf_to_nemo.convert(folder / "trained", folder / "trained.nemo")
    return folder


@pytest.fixture(scope="module")
def models(tmp_path_factory):
    return save_models(tmp_path_factory.mktemp("rounding"), num_hidden_layers=2)


def share_in(export: Path, models: Path) -> float:
    return kept_share(*(load_file(folder / FILE) for folder in (models / "base", models / "trained", export)))


def assert_equal(ours: dict, theirs: dict):
    assert ours.keys() == theirs.keys()
    assert [name for name in ours if not torch.equal(ours[name], theirs[name])] == []


def loaded_in_bf16(archive, rounding="stochastic", world_size=1, **layout):
    return weights_of(load_actor(archive, world_size, {"rounding": rounding}, **IN_BF16, **layout))


def test_exports_and_imports_keep_the_update_and_agree(models, tmp_path):
    nemo_to_hf.export(models / "trained.nemo", tmp_path / "plain", "bf16", rounding="stochastic")
    assert 0.95 < share_in(tmp_path / "plain", models) < 1.05
    export_into_original(models / "trained.nemo", tmp_path / "original", models / "base", rounding="stochastic")
    hf_to_nemo.convert(models / "trained", tmp_path / "bf16.nemo", "bf16", rounding="stochastic")
    nemo_to_hf.export(tmp_path / "bf16.nemo", tmp_path / "imported", "bf16")
    for route in ("original", "imported"):
        assert_equal(load_file(tmp_path / route / FILE), load_file(tmp_path / "plain" / FILE))


def test_an_original_in_float16_keeps_the_update(models, tmp_path):
    half = with_weights(models / "base", tmp_path / "half", torch.Tensor.half)
    export_into_original(models / "trained.nemo", tmp_path / "export", half, rounding="stochastic")
    assert 0.98 < share_in(tmp_path / "export", models) < 1.02


def test_a_model_without_recorded_training_gets_torchs_cast(models, tmp_path):
    expected = {name: x.bfloat16() for name, x in load_file(models / "trained" / FILE).items()}
    nemo_to_hf.export(models / "trained.nemo", tmp_path / "export", "bf16")
    assert_equal(load_file(tmp_path / "export" / FILE), expected)
    exact = weights_of(load_actor(models / "trained.nemo"))
    assert_equal(
        loaded_in_bf16(models / "trained.nemo", "nearest"), {k: x.bfloat16().float() for k, x in exact.items()}
    )


def test_an_untrained_model_stays_bit_identical(models, tmp_path):
    hf_to_nemo.convert(models / "base", tmp_path / "float32.nemo")
    nemo_to_hf.export(tmp_path / "float32.nemo", tmp_path / "export", "bf16")
    assert_equal(load_file(tmp_path / "export" / FILE), load_file(models / "base" / FILE))


def test_dequantized_weights_are_rounded_to_nearest(models, tmp_path):
    save_fp8(models / "base", tmp_path / "fp8")
    for precision in ("32", "bf16"):
        hf_to_nemo.convert(tmp_path / "fp8", tmp_path / f"{precision}.nemo", precision)
    assert_equal(loaded_in_bf16(tmp_path / "bf16.nemo"), loaded_in_bf16(tmp_path / "32.nemo", "nearest"))


def test_an_archive_from_before_0_10_is_known_to_be_dequantized_by_its_original_config(models, tmp_path):
    save_fp8(models / "base", tmp_path / "fp8")
    hf_to_nemo.convert(tmp_path / "fp8", tmp_path / "32.nemo", "32")
    shutil.unpack_archive(tmp_path / "32.nemo", tmp_path / "old", "tar")
    config = OmegaConf.load(tmp_path / "old/model_config.yaml")
    del config.hf_original.quantization
    OmegaConf.save(config, tmp_path / "old/model_config.yaml")
    assert_equal(loaded_in_bf16(tmp_path / "old"), loaded_in_bf16(tmp_path / "32.nemo", "nearest"))


def test_a_merged_peft_adapter_keeps_its_update(models, tmp_path):
    save_adapter(models / "base", tmp_path / "adapter", r=4, lora_alpha=0.02, target_modules="all-linear")
    for precision in ("32", "bf16"):
        hf_to_nemo.convert(tmp_path / "adapter", tmp_path / f"{precision}.nemo", precision)
        nemo_to_hf.export(tmp_path / f"{precision}.nemo", tmp_path / precision)
    base, exact, result = (load_file(folder / FILE) for folder in (models / "base", tmp_path / "32", tmp_path / "bf16"))
    assert kept_share(base, exact, {name: x.bfloat16() for name, x in exact.items()}) < 0.7
    assert 0.9 < kept_share(base, exact, result) < 1.1


def assert_loads_as_exported(archive: Path, folder: Path):
    nemo_to_hf.export(archive, folder / "export", "bf16", rounding="stochastic")
    hf_to_nemo.convert(folder / "export", folder / "export.nemo", "bf16")
    assert_equal(loaded_in_bf16(archive), loaded_in_bf16(folder / "export.nemo"))


@pytest.mark.parametrize("name", by_tier(MODELS, quick=["qwen3_moe"], slow=["gpt2"]))
def test_a_policy_in_bf16_has_the_weights_of_the_export(name, tmp_path):
    save_models(tmp_path, num_hidden_layers=num_layers_of(MODELS[name]), **MODELS[name])
    assert_loads_as_exported(tmp_path / "trained.nemo", tmp_path)


def test_a_zarr_archive_is_rounded_alike(models, tmp_path):
    with writing("zarr"):
        hf_to_nemo.convert(models / "trained", tmp_path / "zarr.nemo")
    assert_equal(loaded_in_bf16(tmp_path / "zarr.nemo"), loaded_in_bf16(models / "trained.nemo"))


def test_load_policy_rounds_stochastically_unless_told_otherwise(models):
    default, nearest = (
        weights_of(load_policy(models / "trained.nemo", "trainer.precision=bf16", *more))
        for more in ([], ["model.rs.rounding=nearest"])
    )
    assert_equal(default, loaded_in_bf16(models / "trained.nemo"))
    assert_equal(nearest, loaded_in_bf16(models / "trained.nemo", "nearest"))


def test_rounded_weights_are_read_once(models, monkeypatch):
    read, resolve = [], MCoreLoadPlanner.resolve_tensor
    monkeypatch.setattr(MCoreLoadPlanner, "resolve_tensor", lambda self, item: read.append(item) or resolve(self, item))
    loaded_in_bf16(models / "trained.nemo")
    assert read == []
    loaded_in_bf16(models / "trained.nemo", "nearest")
    assert len(read) > 10


def test_a_damaged_tensor_is_reported_in_one_line(models, tmp_path):
    content = (models / "trained.nemo").read_bytes()
    (tmp_path / "damaged.nemo").write_bytes(content.replace(b"FloatStorage", b"OtherStorage"))
    with pytest.raises(ConfigError, match=r"damaged\.nemo: the weights cannot be loaded \(.*OtherStorage"):
        loaded_in_bf16(tmp_path / "damaged.nemo")
    with pytest.raises(ConfigError, match=r"damaged\.nemo: the weights cannot be loaded \(.*OtherStorage"):
        nemo_to_hf.export(tmp_path / "damaged.nemo", tmp_path / "export")


def compare_in_each_layout(rank, trained, rounded):
    for key in ("tensor_model_parallel_size", "pipeline_model_parallel_size"):
        parallel_state.initialize_model_parallel(**{key: 2})
        assert_equal(*(loaded_in_bf16(archive, world_size=2, **{key: 2}) for archive in (trained, rounded)))
        end_layout()


@pytest.mark.slow
def test_the_layout_does_not_change_the_loaded_weights(models, tmp_path):
    hf_to_nemo.convert(models / "trained", tmp_path / "bf16.nemo", "bf16", rounding="stochastic")
    run_ranks(compare_in_each_layout, 2, models / "trained.nemo", tmp_path / "bf16.nemo")
