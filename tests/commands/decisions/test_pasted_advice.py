"""Every flag and setting that a message proposes is accepted as it is written."""

import ast
import re
import shlex

import pytest
import typer
import yaml

from nemo_aligner.commands.main import app
from nemo_aligner.configuration.command_line import configuration
from tests.support.launch import REPOSITORY

PLACEHOLDER = "\0"  # for a value that the message computes
FLAG = re.compile(r"(?<![\w-])(--[a-z][a-z-]*[a-z])(?![\w\0-])(?: ('\{.*?\}'|\{.*?\}|(?!--)[^\s;]+))?")
SETTING = re.compile(
    r"(?<![\w.'\"`])(\+{0,2}(?:model|trainer|exp_manager|pretrained_checkpoint|remote_rm)\.[\w.]+=[^\s;:)]+)"
)
OF_OTHER_PROGRAMS = {
    *("--gpu-bind", "--gpus-per-node", "--gpus-per-task", "--job-name", "--nodes", "--ntasks", "--ntasks-per-node"),
    *("--master-addr", "--master-port", "--nnodes", "--no-python", "--node-rank", "--nproc-per-node"),
    *("--config-name", "--default-chat-template-kwargs", "--hash", "--merge", "--reasoning-parser"),
}
# Keys that messages only state, a key of `serve`, and one pattern.
NO_ADVICE = {
    "model.activations_checkpoint_granularity",
    "model.forward_micro_batch_size",
    "model.moe_router_load_balancing_type",
    "model.norms",
    "model.regression.merge_attributes",
    "model.reward_model_type",
    "model.rope_scaling",
    "+model.data.columns",
}


def texts_in(tree: ast.AST):
    """Yield the texts that the code can print, which leaves out docstrings."""
    docstrings = {id(node.value) for node in ast.walk(tree) if isinstance(node, ast.Expr)}
    pieces = {id(part) for node in ast.walk(tree) if isinstance(node, ast.JoinedStr) for part in node.values}
    for node in ast.walk(tree):
        if isinstance(node, ast.JoinedStr):
            yield "".join(part.value if isinstance(part, ast.Constant) else PLACEHOLDER for part in node.values)
        elif isinstance(node, ast.Constant) and isinstance(node.value, str) and id(node) not in docstrings | pieces:
            yield node.value


@pytest.fixture(scope="module")
def messages() -> list[tuple[str, str]]:
    files = sorted((REPOSITORY / "nemo_aligner").rglob("*.py"))
    texts = ((file.name, text) for file in files for text in texts_in(ast.parse(file.read_text())))
    return [(name, text) for name, text in texts if " " in text]


def accepts(option, value: str) -> bool:
    """Checks numbers and YAML mappings; any other word after a flag may belong to the sentence."""
    try:
        if re.fullmatch(r"\d[\d.e-]*", number := value.rstrip(".,)")):
            option.process_value(typer.Context(typer.main.get_command(app)), [number] if option.multiple else number)
        elif value.startswith(("{", "'{")):
            formatted = value.replace("'{{", "'{").replace("}}'", "}'") if value.startswith("'{{") else value
            (word,) = shlex.split(formatted.replace(PLACEHOLDER, "a"))
            return isinstance(yaml.safe_load(word), dict)
    except (typer.BadParameter, ValueError, yaml.YAMLError):
        return False
    return True


def test_each_flag_exists_and_takes_its_value(messages):
    commands = typer.main.get_command(app).commands.values()
    options = {name: option for command in commands for option in command.params for name in option.opts}
    wrong = {
        (file, flag, value)
        for file, text in messages
        for flag, value in FLAG.findall(text)
        if flag not in OF_OTHER_PROGRAMS and not (flag in options and accepts(options[flag], value))
    }
    assert not wrong, "\n".join(map(str, sorted(wrong)))


def test_each_setting_can_be_pasted_into_a_shell(messages):
    settings = {found.rstrip(".,") for _, text in messages for found in SETTING.findall(text)}
    assert len(settings) > 50
    wrong = set()
    for setting in settings:
        try:
            configuration("gpt_rs_actor", shlex.split(setting.replace(PLACEHOLDER, "1")))
        except ValueError:
            wrong.add(setting.partition("=")[0])
    assert wrong == NO_ADVICE
