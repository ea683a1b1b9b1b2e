"""What an archive must not do: write outside its folder, run code, leave files behind, exhaust memory, lack a part."""

import errno
import gzip
import io
import json
import os
import pickle
import shutil
import tarfile
import tempfile
import tracemalloc
import zipfile
from pathlib import Path

import pytest
import torch
import yaml
from omegaconf import DictConfig
from torch.distributed.checkpoint.metadata import ChunkStorageMetadata

from nemo_aligner.checkpoint.archive import check_archive, opened
from nemo_aligner.checkpoint.weights import read_weights
from nemo_aligner.compat.torch.checkpoint_pickles import read_pickle
from nemo_aligner.convert.hf_to_nemo import convert
from nemo_aligner.errors import ConfigError, naming
from tests.support.archives import WEIGHTS, Evil, files_in, saved, with_part, write_folder
from tests.support.zarr_writer import writing


def read(path: Path) -> dict[str, bytes]:
    """Run every check that precedes building a model; returns the files."""
    with opened(path) as checkpoint:
        checkpoint.config()
        with naming(checkpoint.where):
            read_weights(checkpoint.folder)
        return files_in(checkpoint.folder)


def write_tar(path: Path, files: dict[str, bytes], *more: tarfile.TarInfo) -> Path:
    with tarfile.open(path, "w:") as archive:
        for name, content in files.items():
            member = tarfile.TarInfo(f"./{name}")
            member.size = len(content)
            archive.addfile(member, io.BytesIO(content))
        for member in more:
            archive.addfile(member, io.BytesIO(bytes(member.size)) if member.isreg() else None)
    return path


def member(name: str, kind: bytes = tarfile.REGTYPE, link: str = "", size: int = 4) -> tarfile.TarInfo:
    info = tarfile.TarInfo(name)
    info.type, info.linkname, info.size = kind, link, size if kind == tarfile.REGTYPE else 0
    return info


@pytest.fixture(scope="module")
def files(tiny_nemo, tmp_path_factory) -> dict[str, bytes]:
    """The members of the tiny model's archive, by name."""
    folder = tmp_path_factory.mktemp("extracted")
    with tarfile.open(tiny_nemo) as archive:
        archive.extractall(folder, filter="data")
    return files_in(folder)


@pytest.fixture(scope="module")
def zarr_files(tiny_hf, tmp_path_factory) -> dict[str, bytes]:
    folder = tmp_path_factory.mktemp("zarr")
    with writing("zarr"):
        convert(tiny_hf, folder / "zarr.nemo")
    with tarfile.open(folder / "zarr.nemo") as archive:
        archive.extractall(folder / "extracted", filter="data")
    return files_in(folder / "extracted")


@pytest.fixture
def box(tmp_path, monkeypatch):
    """The folder for archives, next to the one where they are extracted; nothing else may appear in their parent."""
    for name in ("here", "temporary"):
        (tmp_path / name).mkdir()
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path / "temporary"))
    monkeypatch.chdir(tmp_path / "here")
    yield tmp_path / "here"
    assert not list((tmp_path / "temporary").iterdir())
    assert sorted(entry.name for entry in tmp_path.iterdir()) == ["here", "temporary"]
    assert not Path("ran").exists()


def refusal(path: Path, read=read) -> str:
    with pytest.raises(ConfigError) as caught:
        read(path)
    message = str(caught.value)
    kind = "folder" if path.is_dir() else "archive"
    assert message.startswith(f"pretrained_checkpoint.restore_from_path: the {kind} {path}") and "\n" not in message
    return message


# ---- reading


def test_archives_gzipped_archives_and_folders_read_alike(files, box):
    plain = write_tar(box / "plain.nemo", files)
    (box / "gzipped.nemo").write_bytes(gzip.compress(plain.read_bytes()))
    for path in (plain, box / "gzipped.nemo", write_folder(box / "folder", files)):
        check_archive(path)
        assert read(path) == files
    assert (box / "folder").is_dir()


def test_zarr_reads_too(zarr_files, box):
    assert read(write_tar(box / "zarr.nemo", zarr_files)) == zarr_files


def test_only_what_is_wanted_is_extracted(files, box):
    path = write_tar(box / "plain.nemo", files)
    with opened(path, only={"model_config.yaml"}) as checkpoint:
        assert list(files_in(checkpoint.folder)) == ["model_config.yaml"] and checkpoint.config().num_layers == 4
    with opened(path, only=set()) as checkpoint:
        assert not files_in(checkpoint.folder) and checkpoint.names >= set(files)


@pytest.mark.slow
def test_a_large_member_is_streamed(files, box):
    size = 300 * 2**20
    path = box / "large.nemo"
    with gzip.open(path, "wb", compresslevel=1) as output, tarfile.open(fileobj=output, mode="w:") as archive:
        for name, content in files.items():
            info = member(name, size=len(content))
            archive.addfile(info, io.BytesIO(content))
        with open("/dev/zero", "rb") as zeros:
            archive.addfile(member("model_weights/large", size=size), zeros)
    tracemalloc.start()
    with opened(path) as checkpoint:
        assert (checkpoint.folder / "model_weights/large").stat().st_size == size
    _, peak = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert peak < 8 * 2**20


def test_what_does_not_fit_on_the_disk_is_not_begun(files, box, monkeypatch):
    path = write_tar(box / "large.nemo", files)
    size = path.stat().st_size
    monkeypatch.setattr(shutil, "disk_usage", lambda folder: shutil._ntuple_diskusage(size, 1, size - 1))
    monkeypatch.setattr(tarfile, "open", lambda path: pytest.fail("it was opened"))
    assert "No space left on device); if the disk is full, set the environment variable TMPDIR" in refusal(path)


def test_a_disk_that_fills_up_is_named(files, box, monkeypatch):
    """Compressed archives need more space than they have, and other ranks extract them at the same time."""

    def copy(source, target):
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(shutil, "copyfileobj", copy)
    assert "set the environment variable TMPDIR" in refusal(write_tar(box / "large.nemo", files))


def test_a_failure_inside_leaves_nothing(files, box):
    with pytest.raises(KeyboardInterrupt), opened(write_tar(box / "plain.nemo", files)) as checkpoint:
        assert checkpoint.folder.is_dir()
        raise KeyboardInterrupt


# ---- members that do not belong in an archive


@pytest.mark.parametrize(
    "info, why",
    [
        (member("../outside"), "the member '../outside' would be written outside the target folder"),
        (member("model_weights/../../outside"), "would be written outside"),
        (member("/tmp/outside"), "would be written outside"),
        (member("model_weights/../link", tarfile.SYMTYPE, "."), "would be written outside"),
        (member("link", tarfile.SYMTYPE, "/etc/passwd"), "the member 'link' is a link or a device"),
        (member("link", tarfile.LNKTYPE, "model_config.yaml"), "the member 'link' is a link or a device"),
        (member("pipe", tarfile.FIFOTYPE), "the member 'pipe' is a link or a device"),
        (member("device", tarfile.CHRTYPE), "is a link or a device"),
        (member("disk", tarfile.BLKTYPE), "is a link or a device"),
        (member("sparse", tarfile.GNUTYPE_SPARSE), "is a link or a device"),
        (member("model_config.yaml"), "File exists"),
        (member("model_weights/.//common.pt"), "File exists"),
        (member("model_weights"), "cannot be extracted"),
        (member("model_config.yaml/x"), "cannot be extracted"),
        (member("x" * 300), "File name too long"),
        (member("."), "cannot be extracted"),
    ],
    ids=lambda value: ascii(value.name)[:30] if isinstance(value, tarfile.TarInfo) else "",
)
def test_a_member_that_has_no_place(files, box, info, why):
    assert why in refusal(write_tar(box / "bad.nemo", files, info))


def test_a_link_is_not_followed_to_write_through_it(files, box):
    (box.parent / "here" / "target").mkdir()
    link = member("escape", tarfile.SYMTYPE, str(box / "target"))
    path = write_tar(box / "bad.nemo", files, link, member("escape/file"))
    assert "the member 'escape' is a link" in refusal(path)
    assert "the member 'escape' is a link" in refusal(path, check_archive)
    assert not list((box / "target").iterdir())


def test_a_header_that_asks_for_memory(files, box):
    huge = member("header", tarfile.XHDTYPE)
    huge.size = 4 * 2**30
    data = huge.tobuf() + write_tar(box / "good.nemo", files).read_bytes()
    (box / "bad.nemo").write_bytes(data)
    assert "is not a complete .nemo archive" in refusal(box / "bad.nemo")


@pytest.mark.parametrize("name", ["model_config.yaml", "model_weights/common.pt"])
def test_a_link_or_pipe_in_a_folder(files, box, name):
    folder = write_folder(box / "folder", files)
    (folder / name).rename(box / "elsewhere")
    (folder / name).symlink_to(box / "elsewhere")
    assert f"{name} is a link or a device; put the file in its place" in refusal(folder, check_archive)
    (folder / name).unlink()
    os.mkfifo(folder / name)
    assert f"{name} is a link or a device" in refusal(folder)


# ---- parts that are missing or truncated


@pytest.mark.parametrize(
    "name", ["model_config.yaml", "tokenizer.json", "common.pt", "metadata.json", ".metadata", "__0_0.distcp"]
)
@pytest.mark.parametrize("write", [write_tar, write_folder])
def test_a_missing_member_is_named(files, box, name, write):
    rest = {path: content for path, content in files.items() if not path.endswith(name)}
    assert len(rest) == len(files) - 1
    assert name in refusal(write(box / "bad", rest))


def test_no_weights_at_all(files, box):
    rest = {path: content for path, content in files.items() if WEIGHTS not in path}
    assert "has no model weights" in refusal(write_tar(box / "bad.nemo", rest))


def test_weights_of_two_kinds(files, box):
    """NeMo prefers the file to the folder."""
    both = {**files, "model_weights.ckpt": files[f"{WEIGHTS}/common.pt"]}
    assert "it must hold model_weights, or model_weights.ckpt" in refusal(write_tar(box / "bad.nemo", both))
    of_rank = {**files, "mp_rank_00/model_weights.ckpt": files[f"{WEIGHTS}/common.pt"]}
    assert "remove the other weight files" in refusal(write_tar(box / "bad.nemo", of_rank))


@pytest.mark.parametrize("name", ["model_config.yaml", "metadata.json", "common.pt", ".metadata", "__0_1.distcp"])
@pytest.mark.parametrize("write", [write_tar, write_folder])
def test_a_cut_member_is_named(files, box, name, write):
    (path,) = (path for path in files if path.endswith(name))
    size = len(files[path]) // (20 if name.endswith("yaml") else 2)
    message = refusal(write(box / "bad", {**files, path: files[path][:size]}))
    assert name in message, message


@pytest.mark.parametrize("share", [0.1, 0.5, 0.99])
def test_a_cut_gzip_is_refused(files, box, share):
    data = gzip.compress(write_tar(box / "plain.nemo", files).read_bytes())
    (box / "bad.nemo").write_bytes(data[: int(len(data) * share)])
    for look in (read, check_archive):
        assert "bad.nemo is not a complete .nemo archive" in refusal(box / "bad.nemo", look)


def test_a_damaged_header_does_not_pass_for_the_end(files, box):
    data = bytearray(write_tar(box / "bad.nemo", files).read_bytes())
    with tarfile.open(box / "bad.nemo") as archive:
        last = archive.getmembers()[-1]
    data[last.offset] ^= 1
    (box / "bad.nemo").write_bytes(data)
    assert f"damaged or cut at byte {last.offset}" in refusal(box / "bad.nemo", check_archive)


def test_a_size_that_is_too_small(files, box):
    """The remainder of the content would be mistaken for the zeros that pad its block."""
    data = bytearray(write_tar(box / "bad.nemo", files).read_bytes())
    with tarfile.open(box / "bad.nemo") as archive:
        info = archive.getmember("./model_config.yaml")
    info.size -= 1
    data[info.offset : info.offset + 512] = info.tobuf()
    (box / "bad.nemo").write_bytes(data)
    assert "./model_config.yaml has extra data after its end" in refusal(box / "bad.nemo")


@pytest.mark.parametrize(
    "changes",
    [
        {"compressor": {"id": "pickle"}}, {"filters": [{"id": "pickle"}]}, {"dtype": "|O"}, {"shape": [4, 65]},
        {"shape": [5, 64]}, {"shape": [10**30, 64]}, {"chunks": [1, 65]}, {"chunks": [0, 64]}, {"dtype": None},
    ],
    ids=str,
)  # fmt: skip
def test_arrays_of_zarr(zarr_files, box, changes):
    name = "model_weights/model.decoder.layers.mlp.linear_fc1.layer_norm_weight"
    changed = json.dumps({**json.loads(zarr_files[f"{name}/.zarray"]), **changes}).encode()
    assert f"{name} is missing, damaged" in refusal(
        write_tar(box / "bad.nemo", {**zarr_files, f"{name}/.zarray": changed})
    )


@pytest.mark.parametrize("keep", [slice(0), slice(-1)], ids=["missing", "cut"])
def test_chunks_of_zarr(zarr_files, box, keep):
    name = "model_weights/model.embedding.word_embeddings.weight"
    chunk = zarr_files[f"{name}/0.0"][keep]
    rest = {path: content for path, content in zarr_files.items() if path != f"{name}/0.0"}
    assert f"{name} is missing, damaged" in refusal(
        write_tar(box / "bad.nemo", {**rest, **({f"{name}/0.0": chunk} if chunk else {})})
    )


# ---- pickles


def as_tensor(content: bytes) -> torch.Tensor:
    return torch.frombuffer(bytearray(content), dtype=torch.uint8)


@pytest.fixture
def evil(box):
    """A pickle that is verified to run code when it is loaded."""
    content = pickle.dumps(Evil())
    pickle.loads(content).close()
    Path("ran").unlink()
    return content


STATE = "linear_fc1._extra_state/shard_0_4"


@pytest.mark.parametrize(
    "state",
    [
        None,
        io.BytesIO(saved(None)),
        io.BytesIO(saved({"scale_fwd": torch.ones(3), "extra_fp8_variables": {"num_gemms": 1}})),
        torch.empty(0, dtype=torch.uint8),
        as_tensor(pickle.dumps({"scale_fwd": torch.ones(3), "extra_fp8_variables": {"num_gemms": 1}})),
    ],
    ids=["none", "before 2.0", "FP8 before 2.0", "since 2.0", "FP8 since 2.0"],
)
def test_states_of_transformer_engine_are_read(files, zarr_files, box, state):
    changed = with_part(files, STATE, saved([state]))
    assert read(write_tar(box / "good.nemo", changed)) == changed != files
    read(write_tar(box / "zarr.nemo", {**zarr_files, f"{WEIGHTS}/model.decoder.layers.mlp.{STATE}.pt": saved(state)}))
    rest = {path: content for path, content in files.items() if WEIGHTS not in path}
    state_dict = saved({"model.weight": torch.ones(2), "model._extra_state": state})
    read(write_tar(box / "file.nemo", {**rest, "model_weights.ckpt": state_dict}))


def disguised(files: dict[str, bytes]) -> dict[str, bytes]:
    """A program in an object that is described like a tensor, which would need no check. torch sees an object."""
    files = with_part(files, STATE, saved(Evil()))
    metadata = pickle.loads(files[f"{WEIGHTS}/.metadata"])
    (entry,) = (entry for name, entry in metadata.state_dict_metadata.items() if name.endswith(STATE))
    vars(entry).update(size=torch.Size([1]), chunks=[ChunkStorageMetadata(torch.Size([0]), torch.Size([1]))])
    return {**files, f"{WEIGHTS}/.metadata": pickle.dumps(metadata)}


@pytest.mark.parametrize(
    "change",
    [
        lambda files, evil: {**files, f"{WEIGHTS}/.metadata": evil},
        lambda files, evil: {**files, f"{WEIGHTS}/common.pt": saved(Evil())},
        lambda files, evil: with_part(files, STATE, saved(Evil())),
        lambda files, evil: with_part(files, STATE, saved([io.BytesIO(saved(Evil()))])),
        lambda files, evil: with_part(files, STATE, saved([as_tensor(evil)])),
        lambda files, evil: with_part(files, STATE, saved([as_tensor(evil).view(torch.int8)])),
        lambda files, evil: disguised(files),
    ],
    ids=["metadata", "common", "object", "torch file in it", "pickle in it", "of another dtype", "disguised object"],
)
@pytest.mark.parametrize("write", [write_tar, write_folder])
def test_a_pickle_that_wants_to_run_code(files, evil, box, change, write):
    message = refusal(write(box / "bad", change(files, evil)))
    assert f": {WEIGHTS}/" in message and "damaged or unsafe, and was not loaded" in message and "io.open" in message


def test_pickles_beside_zarr_arrays(zarr_files, evil, box):
    name = f"{WEIGHTS}/model.decoder.layers.mlp.{STATE}.pt"
    for content in (saved(Evil()), saved(io.BytesIO(saved(Evil()))), saved(as_tensor(evil))):
        message = refusal(write_tar(box / "bad.nemo", {**zarr_files, name: content}))
        assert f"{name} is missing, damaged or unsafe" in message and "io.open" in message


@pytest.mark.parametrize("name", ["model_weights.ckpt", "mp_rank_00/model_weights.ckpt"])
def test_pickles_of_files_of_torch_save(files, evil, box, name):
    rest = {path: content for path, content in files.items() if WEIGHTS not in path}
    read(write_tar(box / "good.nemo", {**rest, name: saved({"model.weight": torch.ones(2)})}))
    states = {"model._extra_state": as_tensor(evil)}
    # torch accepts OmegaConf's dictionaries, and a model accepts any mapping
    mapping = DictConfig(states, flags={"allow_objects": True})
    for content in ({"a": Evil()}, {Evil(): 1}, states, {"model0": states}, mapping):
        message = refusal(write_tar(box / "bad.nemo", {**rest, name: saved(content)}))
        assert f"{name} is missing, damaged or unsafe" in message and "io.open" in message
    assert "mmap can only be used with files saved" in refusal(write_tar(box / "bad.nemo", {**rest, name: evil}))


@pytest.mark.filterwarnings("ignore:'torch.load' received a zip file that looks like a TorchScript archive")
def test_torchscript_is_refused(files, box):
    program = io.BytesIO()
    torch.save({}, program)
    with zipfile.ZipFile(program, "a") as archive:  # torch recognizes TorchScript by this member
        archive.writestr("archive/constants.pkl", pickle.dumps(()))
    path = write_tar(box / "bad.nemo", {**files, f"{WEIGHTS}/common.pt": program.getvalue()})
    assert "common.pt is missing, damaged or unsafe" in (message := refusal(path)) and "TorchScript" in message


@pytest.mark.parametrize(
    "pickled, why",
    [
        (b"cos\nsystem\n.", "os.system"),
        (b"c__builtin__\neval\n.", "builtin__.eval"),
        (b"\x80\x04\x8c\x05torch\x8c\x0dserialization\x93.", "torch.serialization"),
        (b"\x80\x04\x8c\x05torch\x8c\x0cSize.__new__\x93.", "torch.Size.__new__"),
        (b"\x80\x02\x82\x01.", "extension"),
        # a storage is a file of `torch.save`, here one that is a pickle of an earlier format
        (b"ctorch.storage\n_load_from_bytes\n(C\x0dcos\nsystem\n.)tR.", "opcode GLOBAL"),
        (b"ctorch.storage\n_load_from_bytes\n(C\x1fN.N.N.N.ctorch\nFloatStorage\n(tRtR.", "opcode REDUCE"),
        # calling a storage class, or bytes, would allocate whatever size the file asks for
        (b"ctorch\nFloatStorage\n(J\xff\xff\xff\x7ftR.", "torch.FloatStorage"),
        (b"c__builtin__\nbytes\n(J\xff\xff\xff\x7ftR.", "builtin__.bytes"),
        (b"Nr\xff\xff\xff\x7f.", "more memory than its size justifies"),
        # setting the state of a class would change it for the whole process
        (b"ctorch\nSize\n}Va\nNsb.", "mappingproxy"),
        (b"ctorch\ndevice\n}Va\nNsb.", "missing 1 required positional argument"),
        # only the real class knows what results from arguments and a state
        (b"ctorch\ndevice\n(tR}Va\nNsb.", "made in two ways"),
        (b"\x80\x04\x8c", "index out of range"),
        (b"", "^$"),
    ],
)
def test_pickles_by_hand(box, pickled, why):
    with pytest.raises(Exception, match=why):
        read_pickle(pickled)


@pytest.mark.parametrize("module", [b"pathlib", b"pathlib._local"])
def test_a_path_is_read_as_any_python_pickles_it(module):
    assert read_pickle(b"c" + module + b"\nPosixPath\n(Vweights\ntR.").args == ("weights",)


def test_an_archive_pickles_no_path_so_that_every_python_can_load_it(tiny_nemo):
    assert [name for name, content in read(Path(tiny_nemo)).items() if b"pathlib" in content] == []


@pytest.mark.parametrize(
    "changes",
    [
        {"relative_path": "../../../etc/passwd"}, {"relative_path": "/etc/passwd"}, {"length": 2**40},
        {"transform_descriptors": ["stream.zstd"]},
    ],
    ids=str,
)  # fmt: skip
def test_places_that_are_not_there(files, box, changes):
    metadata = pickle.loads(files[f"{WEIGHTS}/.metadata"])
    (place,) = (place for index, place in metadata.storage_data.items() if index.fqn.endswith("final_layernorm.weight"))
    vars(place).update(changes)
    path = write_tar(box / "bad.nemo", {**files, f"{WEIGHTS}/.metadata": pickle.dumps(metadata)})
    assert "it does not hold all of model.decoder.final_layernorm.weight" in refusal(path)


def test_a_tensor_that_lacks_a_part(files, box):
    """torch would leave the rest as it was."""
    metadata = pickle.loads(files[f"{WEIGHTS}/.metadata"])
    metadata.state_dict_metadata["model.embedding.word_embeddings.weight"].chunks.pop()
    path = write_tar(box / "bad.nemo", {**files, f"{WEIGHTS}/.metadata": pickle.dumps(metadata)})
    assert "the parts of model.embedding.word_embeddings.weight do not make up its shape (384, 64)" in refusal(path)


# ---- configs


def config_with(files: dict[str, bytes], **changes) -> dict[str, bytes]:
    config = {**yaml.safe_load(files["model_config.yaml"]), **changes}
    return {**files, "model_config.yaml": yaml.safe_dump(config).encode()}


@pytest.mark.parametrize(
    "changes, why",
    [
        ({"num_layers": None}, "num_layers is None, not a positive number"),
        ({"hidden_size": "64"}, "hidden_size is '64', not a positive number"),
        ({"num_attention_heads": 0}, "num_attention_heads is 0"),
        ({"tokenizer": None}, "tokenizer.library is None; supported are huggingface, sentencepiece"),
        ({"tokenizer": {"library": "tabular", "vocab_file": "x"}}, "tokenizer.library is 'tabular'"),
        ({"tokenizer": {"library": "sentencepiece", "model": "nemo:a.model"}}, "'nemo:a.model' refers to a member"),
        ({"tokenizer": {"library": "sentencepiece", "model": "nemo:../a.model"}}, "refers to a member that is missing"),
        ({"tokenizer": {"library": "huggingface", "trust_remote_code": True}}, "tokenizer.trust_remote_code=True"),
        ({"_target_": "os.system"}, "_target_='os.system' would run code that the archive names"),
        ({"optim": {"sched": [{"_target_": "os.system"}]}}, "optim.sched.0._target_='os.system' would run code"),
        ({"cls": "os.system", "params": {}}, "cls='os.system' would run code"),
        ({"model": {"_target_": "os.system"}}, "it has a top-level key model, from which NeMo would build"),
        ({"optim": '${oc.decode:"{_target_: os.system}"}'}, "is an interpolation; put the value itself there"),
    ],
)  # fmt: skip
def test_configs_that_no_model_is_built_from(files, box, changes, why):
    assert why in refusal(write_tar(box / "bad.nemo", config_with(files, **changes)))


@pytest.mark.parametrize(
    "text, why",
    [
        (b"{}", "num_layers is None"),
        (b"a: [", "model_config.yaml: it cannot be read"),
        *((text, "model_config.yaml: it holds no mapping") for text in (b"- 1", b"[]", b"0", b"")),
        *((b"a: " + text, "cannot be read") for text in (b"0x_", b"!!bool x", b"!!timestamp x", b"!!map [1]")),
        (b"\xff\xfe\xff", "cannot be read"),
        (b"a: &a [1]\nb: [*a, *a]", "YAML aliases (*name), or"),
        (b"a: !!python/object/apply:os.system ['touch ran']", "cannot be read"),
        (b"[" * 5000 + b"]" * 5000, "more than 50 levels"),
    ],
)
def test_configs_that_cannot_be_read(files, box, text, why):
    assert why in refusal(write_tar(box / "bad.nemo", {**files, "model_config.yaml": text}))


def test_unknown_keys_of_a_config_are_nobody_s_business(files, box):
    path = write_tar(box / "good.nemo", config_with(files, of_another_program={"a": [1, {"b": None}]}))
    with opened(path) as checkpoint:
        assert checkpoint.config().of_another_program == {"a": [1, {"b": None}]}
