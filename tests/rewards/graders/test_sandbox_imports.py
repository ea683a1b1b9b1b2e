"""Sandboxed code imports installed packages wherever they are, but reads none of the user's files."""

import asyncio
import shutil

import pytest

from nemo_aligner.rewards.graders import python_tests, sandbox

TESTS = "assert f() == 3"


def rewards(*responses, grader=None):
    grader = grader or python_tests.PassesTests(num_processes=1)
    return asyncio.run(grader(responses, [TESTS] * len(responses)))


def install(folder, name):
    (folder / name).mkdir(parents=True)
    (folder / name / "__init__.py").write_text("THREE = 3\n")
    (folder / f"{name}-1.0.dist-info").mkdir()
    (folder / f"{name}-1.0.dist-info/RECORD").write_text(f"{name}/__init__.py,,\nbin/{name},,\n../../bin/{name},,\n")


@pytest.mark.parametrize("hidden_by", ["landlock", "bubblewrap"])
def test_packages_are_readable_and_the_project_is_not(tmp_path, monkeypatch, hidden_by):
    if hidden_by == "bubblewrap":
        if shutil.which("bwrap") is None:
            pytest.skip("bubblewrap is not installed")
        monkeypatch.setattr(sandbox, "_has_landlock", lambda: False)
    of_user, project = tmp_path / ".local/lib/site-packages", tmp_path / "project"
    install(of_user, "of_user"), install(project, "vendored")
    (project / "answers.py").write_text("THREE = 3\n")
    (project / "bin").mkdir(), (project / "bin/vendored").touch(), (project / "bin/deploy.sh").touch()
    (of_user / "linked.py").symlink_to(project / "answers.py")
    for folder in (of_user, project, tmp_path):
        monkeypatch.syspath_prepend(folder)
    importing = [
        f"from {name} import THREE\ndef f(): return THREE" for name in ("of_user", "vendored", "answers", "linked")
    ]
    reading = [f"open({str(project / name)!r})\ndef f(): return 3" for name in ("answers.py", "bin/deploy.sh")]
    listing = f"import os\ndef f(): return 3 * ('answers.py' in os.listdir({str(project)!r}))"
    assert rewards(*importing, *reading, listing) == [1, 1, 0, 0, 0, 0, 0]


def test_an_import_that_keeps_failing_gets_one_warning(log_lines):
    grader = python_tests.PassesTests(num_processes=1)
    for _ in range(3):
        rewards(*["import math\ndef f():\n    import absent_package"] * 2, grader=grader)
    assert ["import absent_package" in line for line in log_lines] == [True]


@pytest.mark.parametrize(
    "earlier",
    [
        "from math import floor",
        "from math import *\nfrom absent_package import *",
        "try:\n    from math import floor\nexcept ImportError:\n    pass",
        "try:\n    from math import floor\nexcept ImportError:\n    from math import ceil as floor",
        "floor: type = int",
        "import math\nfloor = math.floor",
        "import absent_package\nfrom math import floor\nprint(input())",
    ],
)
def test_names_from_earlier_code_blocks_are_kept(earlier):
    assert rewards(f"First:\n```python\n{earlier}\n```\nThen:\n```python\ndef f(): return floor(3.5)\n```") == [1]


def test_an_example_in_an_earlier_block_does_no_harm():
    answer = "def f(): return 3\ndef show(): print(x, result)"
    assert rewards(f"```python\nx = int(input())\nresult = f()\n```\n```python\n{answer}\n```") == [1]


def test_an_earlier_star_import_replaces_no_builtin():
    answer = "def f() -> Optional[int]: return pow(2, 3, 5)"
    assert rewards(f"```python\nfrom math import *\n```\n```python\n{answer}\n```") == [1]


def test_a_users_folder_with_the_name_of_a_package_stays_hidden(tmp_path, monkeypatch):
    install(tmp_path, "checks")
    (tmp_path / "checks/answers.py").write_text("THREE = 3\n")
    (tmp_path / "checks/conftest.py").write_text("THREE = 3\n")
    with open(tmp_path / "checks-1.0.dist-info/RECORD", "a") as record:
        record.write("checks/conftest.py,sha256=other,10\n")  # the installer has left the user's file in its place
    monkeypatch.syspath_prepend(tmp_path)
    modules = ("checks", "checks.answers", "checks.conftest")
    assert rewards(*(f"from {name} import THREE\ndef f(): return THREE" for name in modules)) == [1, 0, 0]
