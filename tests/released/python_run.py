"""Records an interrupted run of `nemo_aligner.train`, whose rows, reward and tool come from the calling script.

    python -m tests.released.python_run tests/released/VERSION

The folder gets `python_run.tar.xz`. `stopped/` has the script and its interrupted run, and `finished/` has the result
of repeating the script with the same version.
"""

import os
import shutil
import signal
import subprocess
import sys
import tempfile
from pathlib import Path

from tests.released.runs import CONVERT, checkout_and_folder, pack, start
from tests.support.tiny import save_tiny_llama

TEMPLATE = (
    "{% for tool in tools or [] %}{{ tool.function.name }} {% endfor %}{% for m in messages %}{{ m.role }}: "
    "{{ m.content }}{% for call in m.tool_calls or [] %}<tool_call>{{ call.function | tojson }}</tool_call>{% endfor %}"
    "<|endoftext|>{% endfor %}{% if add_generation_prompt %}assistant: {% endif %}"
)
SCRIPT = '''
import os
import signal
import time
from pathlib import Path

import nemo_aligner

calls = []


def length(responses):
    calls.append(len(responses))
    if str(len(calls)) == os.environ.get("STOP_AT_CALL"):
        os.kill(int(Path("pid").read_text()), signal.SIGINT)
        time.sleep(1)
    return [float(len(response)) for response in responses]


def add(a: int, b: int) -> int:
    """Add two numbers."""
    return a + b


rows = [{"prompt": f"the {word}?"} for word in "sun moon sea tree fox dog bread rain snow stone".split()]
nemo_aligner.train(
    "tiny.nemo", prompts=rows, reward=length, tools=[add], max_turns=2, max_length=8, n=2, batch_size=2, max_steps=4,
    end=list("aeiou"), run="run",
)
'''


def make(checkout: Path, target: Path) -> None:
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name, "finished")
        sizes = {"hidden_size": 16, "intermediate_size": 32, "num_hidden_layers": 2, "num_attention_heads": 2}
        save_tiny_llama(folder / "tiny", **sizes, num_key_value_heads=1)
        (folder / "tiny/chat_template.jinja").write_text(TEMPLATE)
        start([checkout / CONVERT, "--input", "tiny", "--output", "tiny.nemo"], checkout, folder)
        shutil.rmtree(folder / "tiny")
        (folder / "script.py").write_text(SCRIPT)
        variables = {**os.environ, "PYTHONPATH": str(checkout), "OMP_NUM_THREADS": "1", "STOP_AT_CALL": "6"}
        signal.signal(signal.SIGINT, signal.default_int_handler)  # a background job would pass on that it ignores this
        script = subprocess.Popen([sys.executable, "script.py"], cwd=folder, env=variables)
        (folder / "pid").write_text(str(script.pid))
        if script.wait() == 0:
            raise SystemExit("the script was not interrupted")
        (folder / "pid").unlink()
        shutil.copytree(folder, Path(name, "stopped"))
        start(["script.py"], checkout, folder)
        shutil.rmtree(folder / "run/checkpoints")
        pack(Path(name), target / "python_run.tar.xz")


if __name__ == "__main__":
    make(*checkout_and_folder(__doc__))
