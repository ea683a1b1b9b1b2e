"""A script observes of today's commands what it observed of each release's; see `programs.py`."""

import json
import shutil
import sys
import tarfile
from pathlib import Path

import pytest

from tests.released.programs import (
    PAUSED,
    PROGRAMS,
    TRAIN,
    UPGRADES,
    breaks,
    finish_upgrade,
    observe,
    run_program,
    write_inputs,
)
from tests.support.files import read, write
from tests.support.launch import environment, run_forked
from tests.support.shortcuts import WITH_REPORT
from tests.support.tiers import NEWEST_RELEASE, by_tier, slow_except


def observed_of(archive: Path) -> dict[str, list[dict]]:
    with tarfile.open(archive) as files:
        return json.load(files.extractfile("./observed.json"))


ARCHIVES = {path.parent.name: path for path in sorted(Path(__file__).parent.glob("*/programs.tar.xz"))}
OBSERVED = {version: observed_of(path) for version, path in ARCHIVES.items()}
STORED = [f"{version} {name}" for version, of in OBSERVED.items() for name in of if name in UPGRADES]
# Of the slower kinds of work, CI finishes that of one release on each side of a change in its rules.
SLOW = [
    *(each for each in STORED if "job with" in each), "09b351f judged job", f"{NEWEST_RELEASE} judged job",
    "8518ac0 paused run", f"{NEWEST_RELEASE} paused run", "09b351f extended run", "0a56f50 extended run",
    "8518ac0 repeated config", "7082314 repeated config",
]  # fmt: skip
# Since 0.5.0, `generate` has no such line on the terminal, and an example without tools has no empty list of them.
ONLY_IN_0_4 = ("--output sft.jsonl: no row tokens", "trained_on_rank0.jsonl lacks ['tools']")
# Only a response that ends in a stop string has that key, and which ones do depends on the defaults of training.
# `test_the_validation_log_has_stop_strings` checks it instead.
BY_CHANCE = ("run/rollouts/val_rank0.jsonl lacks ['stop_string']",)


def run(arguments: list[str], folder: Path) -> tuple[int, str]:
    words = [sys.executable, Path(sys.executable).with_name("megatron-rs"), *arguments]
    done = run_forked(words, {**environment(), "COLUMNS": "200", WITH_REPORT: "1"}, folder)
    return done.returncode, done.stdout + done.stderr


def all_breaks(expected: list[dict], found: list[dict], any_code: bool) -> list[str]:
    missed = [each for pair in zip(expected, found, strict=True) for each in breaks(*pair, any_code)]
    return [each for each in missed if not each.endswith(ONLY_IN_0_4 + BY_CHANCE)]


def unpacked(version: str, name: str, folder: Path) -> Path:
    with tarfile.open(ARCHIVES[version]) as archive:
        archive.extractall(folder, filter="data")
    for record in (folder / name).glob("*/output.json"):  # it identifies an output by path and modification time
        outputs = (folder / name / Path(path).name for path in json.loads(record.read_text()))
        record.write_text(json.dumps({str(path): path.stat().st_mtime_ns for path in outputs}))
    return folder / name


@pytest.fixture(scope="module")
def inputs(tmp_path_factory):
    write_inputs(folder := tmp_path_factory.mktemp("inputs"), run)
    return folder


@pytest.mark.parametrize("name", slow_except(list(PROGRAMS), "datasets"))
def test_a_program_of_any_release_works(inputs, tmp_path, name):
    found = list(run_program(name, shutil.copytree(inputs, tmp_path / "work"), run))
    for version, observed in OBSERVED.items():
        if name in observed:
            missed = all_breaks(observed[name], found, any_code=version == NEWEST_RELEASE)
            assert not missed, (version, [each["output"][-600:] for each in found])


@pytest.mark.parametrize("stored", by_tier(STORED, quick=["8518ac0 judged job"], slow=SLOW))
def test_work_ends_after_an_upgrade_as_in_the_release_that_began_it(tmp_path, stored):
    version, name = stored.split(" ", 1)
    found = list(finish_upgrade(name, unpacked(version, name, tmp_path), run))
    any_code = name != "extended run"  # before 0.5.0, a run refused to replace its own output
    assert not all_breaks(OBSERVED[version][name], found, any_code), [each["output"][-1500:] for each in found]


def test_the_comparison_finds_what_0_6_broke():
    before, after = OBSERVED["8518ac0"], OBSERVED["0a56f50"]
    assert before.keys() - after.keys() == {"train into its own folder"}  # which it refused
    missed = "\n".join(each for name in after for each in all_breaks(before[name], after[name], any_code=False))
    for sign in ("no row pass@4", "works with plain generate", "exit code 75, not 0", "other rewards in thoughts"):
        assert sign in missed


@pytest.mark.slow
@pytest.mark.parametrize(
    ("version", "flags", "code"),
    [
        ("8518ac0", "trainer.rs.legacy_exit_codes=False", 75),
        ("0a56f50", "trainer.rs.legacy_exit_codes=True", 0),
    ],
)
def test_a_setting_gives_the_other_exit_code_of_a_pause(tmp_path, version, flags, code):
    found, output = run([*PAUSED.split(), flags], unpacked(version, "paused run", tmp_path))
    assert found == code and "steps remain" in output, output


@pytest.mark.parametrize(
    ("name", "edit"),
    [
        ("sft.jsonl", lambda rows: rows[:-1]),
        ("sft.rollouts.jsonl", lambda rows: [{**row, "label": "good"} for row in rows]),
        ("sft.rollouts.jsonl", lambda rows: [{**rows[0], "reward": 0.5}, *rows[1:]]),
        ("sft.rollouts.jsonl", lambda rows: [{**rows[0], "record": {**rows[0]["record"], "note": 1}}, *rows[1:]]),
        ("sft.rollouts.jsonl", lambda rows: rows[2:]),
        ("sft.failed.jsonl", lambda rows: [{**row, "reason": "my note"} for row in rows]),
    ],
)
@pytest.mark.slow
def test_an_edited_output_of_0_5_is_kept(tmp_path, name, edit):
    folder = unpacked("8518ac0", "job with a fixed reward", tmp_path)
    write(folder / name, edited := edit(read(folder / name)))
    (found,) = finish_upgrade("job with a fixed reward", folder, run)
    assert read(folder / name) == edited and found["code"] == (0 if "failed" in name else 3), found["output"]


@pytest.mark.slow
def test_the_validation_log_has_stop_strings(inputs, tmp_path):
    folder = shutil.copytree(inputs, tmp_path / "work")
    code, output = run(f"{TRAIN} --run run model.rs.sampling_params.end_strings=[a,e,i,o,t]".split(), folder)
    assert code == 0, output
    assert any(line.get("stop_string") for line in read(folder / "run/rollouts/val_rank0.jsonl"))


@pytest.mark.slow
def test_every_route_exports_the_stop_strings_of_a_lora_run(inputs, tmp_path):
    folder = shutil.copytree(inputs, tmp_path / "work")
    train = f"{TRAIN} --run run --lora --end </answer> --output trained"
    routes = {"trained": train, "plain": "convert run plain", "copy": "convert run copy --original tiny"}
    for name, command in routes.items():
        code, output = run([*command.split(), "--all-stop-strings"], folder)
        assert code == 0, output
        assert json.loads((folder / name / "generation_config.json").read_text())["stop_strings"] == ["</answer>"]


@pytest.mark.slow
def test_the_rollouts_of_0_5_are_recognized_under_another_selection(tmp_path):
    folder = unpacked("8518ac0", name := "job with a fixed reward", tmp_path)
    (folder / "sft.jsonl").unlink()
    found = observe(UPGRADES[name][1][0].replace("-n 2", "-n 1"), folder, run)
    assert found["code"] == 0, found["output"]
