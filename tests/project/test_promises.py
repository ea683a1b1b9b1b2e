"""What the last release's user docs show still exists, unless the changelog says how to upgrade."""

import ast
import io
import json
import pkgutil
import re
import subprocess
import tarfile
from pathlib import Path

import pytest
import typer.main
from omegaconf import OmegaConf

from nemo_aligner.commands.main import app
from nemo_aligner.common.settings import leaves

REPOSITORY = Path(__file__).parents[2]
LAST_RELEASE = "b6e6aa8a"
DOCS = ("README.md", "docs", "examples", "configs")
# The references name the methods and attributes of these classes without the class.
DESCRIBED = (
    "nemo_aligner.models.nlp.gpt.megatron_gpt_rs_actor.MegatronGPTRSModel",
    "nemo_aligner.algorithms.rs.RSTrainer",
    "nemo_aligner.data.rollout.Rollout",
)


@pytest.fixture(scope="module", params=["released", "today"])
def root(request, tmp_path_factory):
    """A checkout with the user docs. Today's are checked too, since they are the next release's promise."""
    if request.param == "today":
        return REPOSITORY
    done = subprocess.run(["git", "archive", LAST_RELEASE, *DOCS, "nemo_aligner"], cwd=REPOSITORY, capture_output=True)
    if done.returncode != 0:
        pytest.skip(f"this checkout lacks the commit {LAST_RELEASE}")
    with tarfile.open(fileobj=io.BytesIO(done.stdout)) as archive:
        archive.extractall(folder := tmp_path_factory.mktemp("released"), filter="data")
    return folder


def unexplained(missing, root):
    """Return the missing names that "Upgrading" does not give as code. Today's docs have no such excuse."""
    newest = (REPOSITORY / "CHANGELOG.md").read_text().split("\n## ")[1]
    upgrading = newest.partition("### Upgrading")[2].partition("\n### ")[0] if root != REPOSITORY else ""
    return sorted(name for name in missing if not re.search(rf"`{re.escape(name)}[`= ]", upgrading))


def python_sources(root):
    for path in root.glob("examples/**/*.py"):
        yield path.read_text()
    for path in root.glob("examples/**/*.ipynb"):
        codes = ("".join(x["source"]) for x in json.loads(path.read_text())["cells"] if x["cell_type"] == "code")
        yield from (re.sub(r"(?m)^[%!].*", "", code) for code in codes)  # IPython's commands are not Python
    for path in [root / "README.md", *root.glob("docs/**/*.md")]:
        yield from re.findall(r"```python\n(.*?)```", path.read_text(), re.DOTALL)
        yield from re.findall(r"\.py <<'END'\n(.*?)\nEND\n", path.read_text(), re.DOTALL)  # scripts in shell blocks


def python_names(root):
    """Yield the dotted names that the code in the docs imports, and those that the references give in their text."""
    for node in (node for source in python_sources(root) for node in ast.walk(ast.parse(source))):
        if isinstance(node, ast.ImportFrom) and (node.module or "").startswith("nemo_aligner"):
            yield from (f"{node.module}.{alias.name}" for alias in node.names)
    text = "".join(path.read_text() for path in root.glob("docs/reference/*.md"))
    for path in re.findall(r"`(?:nemo_aligner\.)?((?:\w+\.)+\w+)[`(]", text):
        for name in (f"nemo_aligner.{path}", f"nemo_aligner.models.nlp.gpt.{path}"):
            module, _, last = name.rpartition(".")
            source = root / f"{module.replace('.', '/')}.py"
            if source.exists() and re.search(rf"\b{last}\b", source.read_text()):
                yield name
    for kind in DESCRIBED:
        module, _, name = kind.rpartition(".")
        (file,) = (root / "nemo_aligner").rglob(f"{module.rpartition('.')[2]}.py")  # its path need not be promised
        tree = ast.parse(file.read_text())
        (members,) = (node.body for node in tree.body if getattr(node, "name", None) == name)
        methods = (each.name for each in members if isinstance(each, ast.FunctionDef))
        yield from (f"{kind}.{method}" for method in methods if re.search(rf"`{method}[`(]", text))


def exists(name):
    try:
        pkgutil.resolve_name(name)
    except (ImportError, AttributeError):
        return False
    return True


def flags(root):
    """Return each flag of the reference with its command, as in ("train", "--lora").

    The page names a flag's commands in the column "Commands", or has a section for each command.
    """
    found = set()
    for section in re.split(r"(?m)^## ", (root / "docs/reference/flags.md").read_text())[1:]:
        for names, second in re.findall(r"(?m)^\| ([^|]*) \| ([^|]*) \|", section):
            commands = second.split(", ") if "| Commands |" in section else [section.split()[0].strip("`")]
            found |= {(command, flag) for command in commands for flag in re.findall(r"`(--?[\w-]+)`", names)}
    return found


def settings(root):
    configs = [OmegaConf.to_container(OmegaConf.load(path)) for path in root.glob("configs/*.yaml")]
    return {key for config in configs for key, _ in leaves(config)}


def test_python_names(root):
    names = set(python_names(root))
    assert len(names) > 50 and unexplained({name for name in names if not exists(name)}, root) == []


def test_flags(root):
    commands = typer.main.get_command(app).commands
    offered = {(name, x) for name, each in commands.items() for p in each.params for x in (*p.opts, *p.secondary_opts)}
    assert len(flags(root)) > 100 and unexplained({flag for _, flag in flags(root) - offered}, root) == []


def test_settings(root):
    assert len(settings(root)) > 100 and unexplained(settings(root) - settings(REPOSITORY), root) == []
