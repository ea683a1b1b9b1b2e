"""Each secret appears only where SECURITY.md says."""

import base64
import contextlib
import copy
import math
import re
import sys
import time
import urllib.request
from pathlib import Path

import pytest
from transformers import AutoModelForCausalLM, AutoTokenizer

import nemo_aligner
from nemo_aligner.common.secrets import hidden_arguments, shown_tool
from tests.support.commands import in_a_process, invoke, start_command  # noqa: F401
from tests.support.files import write
from tests.support.mock_endpoint import reply, server  # noqa: F401
from tests.support.ports import free_port
from tests.support.prompted_models import save_model
from tests.support.shortcuts import WITH_REPORT

KEY = "sk-made-up-0123456789"
REWARD = (
    f"def f(responses, login):\n    assert login['key'].startswith({KEY[:5]!r})\n    return [*map(len, responses)]\n"
)
MCP_SERVER = '''
import os, sys
from mcp.server import MCPServer

open("mcp.txt", "w").write(f"{sys.argv} {os.environ}")
server = MCPServer("clock", log_level="CRITICAL")


@server.tool()
def hour() -> int:
    """Return the hour."""
    return 12


server.run()
'''
VARIABLES = {
    "OPENAI_API_KEY": "sk-secret_openai_key",
    "OPENAI_ADMIN_KEY": "secret_admin_key",
    "OPENAI_ORG_ID": "secret_organization",
    "OPENAI_PROJECT_ID": "secret_project",
    "OPENAI_CUSTOM_HEADERS": "Authorization: Bearer secret_gateway\nX-Gateway: secret_header",
    "HF_TOKEN": "secret_hub",
    "WANDB_API_KEY": "secret_wandb",
    "ENDPOINT_KEY": "secret_endpoint_key",
    "TOOL_KEY": "secret_tool_variable",
}
SETTINGS = {"run.yaml", "run/.megatron-rs/settings.yaml"}
EXPECTED = {
    "secret_option": SETTINGS,
    "secret_tool_argument": {*SETTINGS, "mcp.txt"},
    "secret_tool_value": {*SETTINGS, "mcp.txt"},
    "secret_tool_variable": {"mcp.txt"},
    "secret_endpoint_key": {"sent"},
    "secret_body": {"sent"},
    "secret_judge_body": {"sent"},
    "secret_judge_password": {"sent"},
}


def end_turns_early(folder):
    """Give the end token half of the probability everywhere, since a run with tools trains only on finished turns."""
    model = AutoModelForCausalLM.from_pretrained(folder).requires_grad_(False)
    model.config.max_position_embeddings = 2048  # for the description of the tool
    model.config.tie_word_embeddings = False
    model.lm_head.weight = copy.deepcopy(model.lm_head.weight)
    model.model.embed_tokens.weight[:, 0] = 100
    model.lm_head.weight[:, 0] = 0
    logit = math.log(model.config.vocab_size)
    model.lm_head.weight[AutoTokenizer.from_pretrained(folder).eos_token_id, 0] = logit / model.config.hidden_size**0.5
    model.save_pretrained(folder)


def served(*arguments):
    """Start `serve`, and return what it has printed and what it tells a client about its reward."""
    port = free_port()
    process = start_command("serve", *arguments, "--port", port)
    description = None
    while description is None and process.returncode is None:
        time.sleep(0.2)
        with contextlib.suppress(OSError):
            description = urllib.request.urlopen(f"http://127.0.0.1:{port}/v2/models/reward_model/config").read()
    process.kill()
    return "".join(process.communicate()) + description.decode()


@pytest.mark.slow
def test_every_command_keeps_every_secret(invoke, tiny_hf, server, tmp_path, monkeypatch, capfd):  # noqa: F811
    pytest.importorskip("mcp")
    for name, value in {**VARIABLES, WITH_REPORT: "1"}.items():
        monkeypatch.setenv(name, value)
    save_model(tiny_hf, tmp_path)
    end_turns_early("model")
    Path("keyed.py").write_text("def f(responses, key):\n    return [1.0 + len(each) for each in responses]\n")
    Path("clock.py").write_text(MCP_SERVER)
    system = {"role": "system", "content": "secret_system"}
    write("private.jsonl", [{"messages": [system, {"role": "user", "content": f"fox {n}"}]} for n in range(8)])
    write("public.jsonl", [{"question": f"fox {n}", "response": "dog"} for n in range(8)])
    server.answer = lambda request: reply("Rating: 7")
    tool = f"mcp:A=secret_tool_value B=$TOOL_KEY {sys.executable} clock.py --key secret_tool_argument"
    reward = "--reward", "keyed.py:f", "--kwargs", "{key: secret_option}"
    small = ["--batch-size", "2", "-n", "4", "--max-length", "8", "--max-steps", "1"]
    endpoint = server.url, "--prompts", "public.jsonl", "--api-key-env", "ENDPOINT_KEY", *reward, "-n", 1
    endpoint += "--tools", tool, "--extra-body", "{user: secret_body}"
    judge_url = server.url.replace("//", "//me:secret_judge_password@")
    judge = f"{{url: '{judge_url}', model: teacher, extra_body: {{user: secret_judge_body}}}}"
    commands = [
        ("train", "model", "--prompts", "public.jsonl", *reward, *small, "--tools", tool, "--run", "run"),
        ("train", "model", "--prompts", "private.jsonl", "--reward", "mine.py:length", *small, "--run", "private",
         "--train-on-truncated", "--output", "shared.nemo"),
        ("convert", "run", "exported"),
        ("convert", "private", "exported_private"),
        ("report", "run"),
        ("generate", *endpoint, "--output", "generated.jsonl"),
        ("evaluate", *endpoint, "--output", "evaluation"),
        ("score", "public.jsonl", "--reward", "judge", "--kwargs", judge, "--output", "scored.jsonl"),
        ("doctor",),
    ]  # fmt: skip
    printed = "".join(in_a_process(*command) for command in commands)
    printed += served("keyed.py:f", "--tokenizer", "model", *reward[2:])
    options = {"reward": "keyed.py:f", "kwargs": {"key": "secret_option"}, "tools": tool}
    nemo_aligner.train("model", prompts="public.jsonl", **options, batch_size=2, run="dry", dry_run=True)

    traffic = " ".join(server.traffic)
    passwords = b" ".join(map(base64.b64decode, re.findall(r"Basic (\S+)", traffic)))
    places = {str(path): path.read_bytes() for path in Path().rglob("*") if path.is_file()}
    places["printed"] = (printed + "".join(capfd.readouterr())).encode()
    places["sent"] = traffic.encode() + passwords
    found = {}
    for place, content in places.items():
        for secret in re.findall(rb"secret_[a-z_]+", content):
            found.setdefault(secret.decode(), set()).add(place)
    assert all(place.startswith("private") or place == "printed" for place in found.pop("secret_system"))
    assert found == EXPECTED
    assert not any(Path(file).stat().st_mode & 0o077 for file in SETTINGS)


@pytest.mark.parametrize(
    ("tool", "shown"),
    [
        ("https://me:KEY@host/mcp", "https://host hidden"),
        ("mcp:http://host:80/KEY/mcp?key=KEY", "mcp:http://host:80 hidden"),
        ("mcp:npx server --key KEY", "mcp:npx hidden"),
        ("mcp:TOKEN='a KEY' npx", "mcp: hidden"),
        ("tools.py:add", "tools.py:add"),
    ],
)
def test_a_tool_is_shown_by_its_host_or_its_program(tool, shown):
    assert shown_tool(tool).startswith(shown) and "KEY" not in shown_tool(tool)


def test_only_the_owners_settings_have_the_options(invoke, tiny_nemo, monkeypatch):  # noqa: F811
    monkeypatch.setenv(WITH_REPORT, "1")
    Path("keyed.py").write_text(REWARD)
    flags = "--prompts prompts.jsonl --reward keyed.py:f --run run --batch-size 2 -n 2 --max-length 2 --max-steps 1"
    command = "train", tiny_nemo, *flags.split(), "--train-on-truncated", "--output", "out.nemo", "--kwargs"
    printed = in_a_process(*command, f"{{login: {{key: {KEY}}}}}")
    printed += in_a_process("train", "--config", "run.yaml", "--max-steps", 2)
    changed = invoke(*command, f"{{login: {{key: {KEY}x}}}}", "--max-steps", 2)
    assert (
        changed.exit_code == 2 and "kwargs.login.key=hidden" in changed.output and KEY not in printed + changed.output
    )
    holders = [path for path in Path().rglob("*") if path.is_file() and KEY.encode() in path.read_bytes()]
    assert {str(path): path.stat().st_mode & 0o077 for path in holders} == {
        "run.yaml": 0,
        "run/.megatron-rs/settings.yaml": 0,
    }


@pytest.mark.parametrize(
    "words",
    [
        ["--kwargs", f"{{key: {KEY}}}"],
        [f"--kwargs={{key: {KEY}}}"],
        [f"+model.rs.reward.kwargs.key={KEY}"],
        [f"model.rs.rewards={{a: {{target: a.py:f, kwargs: {{key: {KEY}}}}}}}"],
    ],
)
def test_the_logged_command_lacks_them(words):
    shown = list(hidden_arguments(["train", *words, "--lora"]))
    assert KEY not in " ".join(shown) and (shown[0], shown[-1]) == ("train", "--lora")
