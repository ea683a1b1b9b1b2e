"""What a version offers to programs, as a table against which later versions are held by `test_public.py`.

    python -m tests.released.table > tests/released/VERSION/public.json

writes that of this checkout; do so when its main becomes a release. Public is what the contract of NeMo-Aligner's
rejection sampling, the documentation and the examples name.
"""

import ast
import importlib
import inspect
import json
import re
import sys
from collections.abc import Iterable, Iterator
from dataclasses import is_dataclass
from pathlib import Path
from typing import Annotated, TextIO

import numpy as np
from omegaconf import OmegaConf
from pydantic import ConfigDict, TypeAdapter, ValidationError

from tests.support.contract import NAMES, SIGNATURES

REPOSITORY = Path(__file__).parents[2]
# Values with which each setting is tried: whoever uses one of them must be able to go on.
PROBES = [
    None, False, True, -1, 0, 1, 2, 0.5, 1.5, "", "a", "a.b", "00:01:00:00", [], [1], [0.5, 0.5], ["a"], {}, {"a": 1},
    "gpu", "cpu", 32, "32", "bf16", "bf16-mixed", "min", "max", "engine", "nemo", "none", "lora", "attention_qkv",
    ["attention"], ["mlp", "all"], "xavier", "normal", "zero", "pre", "post", "global_batch", "micro_batch", "zarr",
    "torch_dist", "rope", "learned_absolute", "selective", "full", "single",
]  # fmt: skip
_DESCRIBED_CLASSES = [
    ("nemo_aligner.models.nlp.gpt.megatron_gpt_rs_actor", "MegatronGPTRSModel"),
    ("nemo_aligner.algorithms.rs", "RSTrainer"),
    ("nemo_aligner.rollout", "Rollout"),
]


def table() -> dict:
    names = sorted({*_contract(), *_imports(), *_of_reference()})
    return {
        "names": {f"{module}:{name}": type(found(f"{module}:{name}")).__name__ for module, name in names},
        "signatures": {place: parameters for place in sorted(_callables(names)) if (parameters := signature(place))},
        "defaults": {path.name: defaults(path) for path in sorted((REPOSITORY / "configs").glob("*.yaml"))},
        "accepts": _accepts(),
        "options": {**_commands(), **_scripts()},
        "tensors": _tensors(),
    }


def found(place: str) -> object:
    """What stands at "module:name.attribute"."""
    module, _, names = place.partition(":")
    value = importlib.import_module(module)
    for name in names.split("."):
        is_module = value is sys.modules[module] and not hasattr(value, name)
        value = importlib.import_module(f"{module}.{name}") if is_module else getattr(value, name)
    return value


def _contract() -> Iterator[tuple[str, str]]:
    for module, names in NAMES.items():
        yield from ((module, name) for name in names.split() if module.startswith("nemo_aligner"))


def _imports() -> Iterator[tuple[str, str]]:
    """What the examples and the code in the documentation import from this package."""
    for source in _sources():
        for node in ast.walk(ast.parse(source)):
            if isinstance(node, ast.ImportFrom) and (node.module or "").startswith("nemo_aligner"):
                yield from ((node.module, alias.name) for alias in node.names)


def _of_reference() -> Iterator[tuple[str, str]]:
    """The functions, classes and methods that the API reference names outside its code blocks."""
    text = (REPOSITORY / "docs/reference/python_api.md").read_text()
    for path in re.findall(r"`(?:nemo_aligner\.)?((?:\w+\.)+\w+)[`(]", text):
        for package in ("nemo_aligner", "nemo_aligner.models.nlp.gpt"):
            module, _, name = f"{package}.{path}".rpartition(".")
            if (REPOSITORY / f"{module.replace('.', '/')}.py").exists():
                yield module, name
    words = {*re.findall(r"`(\w+)[`(]", text), "save_to"}
    for module, kind in _DESCRIBED_CLASSES:
        yield from ((module, f"{kind}.{word}") for word in words if hasattr(found(f"{module}:{kind}"), word))


def _sources() -> Iterator[str]:
    for path in REPOSITORY.glob("examples/**/*.py"):
        yield path.read_text()
    for path in REPOSITORY.glob("examples/**/*.ipynb"):
        cells = json.loads(path.read_text())["cells"]
        codes = ("".join(cell["source"]) for cell in cells if cell["cell_type"] == "code")
        yield from (re.sub(r"(?m)^[%!].*", "", code) for code in codes)  # IPython's commands are not Python
    for path in [REPOSITORY / "README.md", *REPOSITORY.glob("docs/**/*.md")]:
        yield from re.findall(r"```python\n(.*?)```", path.read_text(), re.DOTALL)
        yield from re.findall(r"\.py <<'END'\n(.*?)\nEND\n", path.read_text(), re.DOTALL)  # scripts in shell blocks


def _callables(names: Iterable[tuple[str, str]]) -> Iterator[str]:
    yield from (f"{module}:{name}" for module, name in names if callable(found(f"{module}:{name}")))
    for path in SIGNATURES:  # of methods
        module, _, name = path.rpartition(".")
        if module.rpartition(".")[2][0].isupper():
            yield f"nemo_aligner.{module.rpartition('.')[0]}:{module.rpartition('.')[2]}.{name}"


def signature(place: str) -> dict[str, list[str]] | None:
    """Of each parameter its kind and, if it has one, its default."""
    try:
        parameters = inspect.signature(found(place)).parameters.values()
    except ValueError:  # of an enumeration, say
        return None
    return {
        each.name: [each.kind.name, *([] if each.default is each.empty else [_without_address(each.default)])]
        for each in parameters
    }


def _without_address(value: object) -> str:
    return re.sub(r" at 0x[0-9a-f]+>", ">", repr(value))


def defaults(path: Path) -> dict[str, object]:
    from nemo_aligner.settings import leaves

    return dict(leaves(OmegaConf.to_container(OmegaConf.load(path), resolve=False)))


def _accepts() -> dict[str, str]:
    """For each setting a digit for each of `PROBES`: 1 if it may have that value."""
    from nemo_aligner.configuration.settings import FunctionServerRun, ModelServerRun, RunSettings
    from nemo_aligner.models.settings import LoraSettings
    from nemo_aligner.rewards.settings import RemoteSettings
    from nemo_aligner.settings import sections

    roots = (
        ("", RunSettings), ("model.peft.lora_tuning", LoraSettings), ("remote_rm", RemoteSettings),
        ("function_server", FunctionServerRun), ("model_server", ModelServerRun),
    )  # fmt: skip
    return {
        f"{path}.{name}".lstrip("."): _accepted(field)
        for root, kind in roots
        for path, section in sections(kind, root)
        for name, field in section.__pydantic_fields__.items()
        if not is_dataclass(field.annotation)
    }


def _accepted(field) -> str:
    kind = Annotated[(field.annotation, *field.metadata)] if field.metadata else field.annotation
    adapter = TypeAdapter(kind, config=ConfigDict(strict=True, allow_inf_nan=False))
    return "".join(str(int(_is_valid(adapter, probe))) for probe in PROBES)


def _is_valid(adapter: TypeAdapter, probe: object) -> bool:
    try:
        adapter.validate_json(json.dumps(probe))
    except ValidationError:
        return False
    return True


def _commands() -> dict[str, dict[str, list]]:
    """Of each command of `megatron-rs` its arguments and options: whether they are required, and their defaults."""
    import typer.main

    from nemo_aligner.commands.main import app

    return {
        f"megatron-rs {name}": {
            option: [parameter.required, repr(parameter.default)]
            for parameter in command.params
            for option in (parameter.opts if parameter.param_type_name == "option" else [parameter.name])
        }
        for name, command in typer.main.get_command(app).commands.items()
    }


def _scripts() -> dict[str, dict[str, list]]:
    """The options of the example scripts that have some of their own."""
    found = {
        path.name: re.findall(r'"(--\w[\w-]*)"', path.read_text()) for path in REPOSITORY.glob("examples/nlp/gpt/*")
    }
    return {name: {option: [] for option in options} for name, options in found.items() if options}


def _tensors() -> dict[str, list[str]]:
    """What the servers take and answer, with the dtype names of NumPy 1."""
    from nemo_aligner.rewards.functions import server as function_server
    from nemo_aligner.rewards.reward_models import server as model_server

    return {
        f"{name} {kind}": [
            f"{tensor.name} {tensor.shape} {'bool_' if tensor.dtype is np.bool_ else tensor.dtype.__name__}"
            for tensor in getattr(server, kind)
        ]
        for name, server in (("function_server", function_server), ("model_server", model_server))
        for kind in ("INPUTS", "OUTPUTS")
    }


def write(content: dict, file: TextIO) -> None:
    """One entry a line, so that a difference shows what has changed."""
    sections = (
        f"{json.dumps(name)}: {{\n" + ",\n".join(f" {json.dumps(key)}: {json.dumps(of[key])}" for key in of) + "\n}"
        for name, of in content.items()
    )
    file.write("{\n" + ",\n".join(sections) + "\n}\n")


if __name__ == "__main__":
    write(table(), sys.stdout)
