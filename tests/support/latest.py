"""Install without the lock file or a compiler, outside the checkout, then train SmolLM2 on GSM8K, resume and export.

Run it with `make test-latest`, or with options: `make test-latest ARGS='--python 3.12 --git --with trl peft'`.
"""

import argparse
import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

REPOSITORY = Path(__file__).resolve().parents[2]
MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
# The model solves too few problems for a step this small, so the reward prefers responses with digits.
REWARD = "def digits(responses):\n    return [float(sum(map(str.isdigit, text))) for text in responses]\n"
SETTINGS = [
    "model.data.held_out=2", "model.rs.num_rollout_samples=2", "model.rs.num_rollouts_per_prompt=2",
    "model.rs.length_params.max_length=48", "model.rs.sampling_params.end_strings=['.']",
]  # fmt: skip
CHECK = f"""
from nemo.collections.nlp.models.language_modeling import megatron_gpt_model  # without importing nemo_aligner
from transformers import AutoModelForCausalLM, AutoTokenizer

inputs = AutoTokenizer.from_pretrained("exported")("The capital of France is Paris.", return_tensors="pt")
models = [AutoModelForCausalLM.from_pretrained(name, dtype="float32") for name in ("{MODEL}", "exported")]
before, after = (model(**inputs, labels=inputs.input_ids).loss.item() for model in models)
assert 0 < abs(after - before) < 0.5, (before, after)
print("transformers loads the trained model")
"""


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--python", default=sys.executable, help="interpreter or version (default: this one)")
    parser.add_argument("--installers", nargs="+", choices=["uv", "pip"], default=["uv", "pip"])
    parser.add_argument("--git", action="store_true", help="install HEAD from a git URL instead of a wheel")
    parser.add_argument("--with", dest="packages", nargs="+", default=[], help="more requirements to install")
    parser.add_argument("--prompts", default="openai/gsm8k:main:train", help="dataset name or absolute path")
    args = parser.parse_args()
    os.environ.pop("PYTHONPATH", None)
    for installer in args.installers:
        install_and_train(installer, args)


def install_and_train(installer: str, args: argparse.Namespace) -> None:
    with tempfile.TemporaryDirectory() as name:
        folder, uv = Path(name), (sys.executable, "-m", "uv")
        (folder / "bin").mkdir()
        (folder / "bin/git").symlink_to(shutil.which("git"))
        without_compiler = {**os.environ, "PATH": str(folder / "bin"), "CC": "false", "CXX": "false"}

        def run(*command, variables=None):
            subprocess.run(command, cwd=folder, env=variables, check=True)

        source = f"git+{REPOSITORY.as_uri()}"
        if not args.git:
            run(*uv, "build", "--quiet", "--wheel", "--out-dir", folder, REPOSITORY)
            (source,) = folder.glob("*.whl")
        run(*uv, "venv", "--quiet", "--python", args.python, "env", *["--seed"] * (installer == "pip"))
        install = {"uv": (*uv, "pip", "install", "--python", "env"), "pip": ("env/bin/pip", "install", "--no-compile")}
        # A cache could hold a wheel that an earlier installation has compiled.
        run(*install[installer], "--no-cache-dir", source, *args.packages, variables=without_compiler)
        run("env/bin/megatron-rs", "install-megatron", variables=without_compiler)
        doctor = subprocess.check_output(
            ["env/bin/megatron-rs", "doctor"], cwd=folder, stderr=subprocess.STDOUT, text=True
        )
        print(doctor)
        assert doctor.splitlines()[-1].startswith("sandbox"), "a dependency has printed below the command's last line"
        (folder / "reward.py").write_text(REWARD)
        train = "env/bin/megatron-rs", "train", MODEL, "--prompts", args.prompts, "--reward", "reward.py:digits"
        run(*train, *SETTINGS, "trainer.rs.max_steps=1")
        run(*train, *SETTINGS, "trainer.rs.max_steps=2", "--output", "exported")
        run("env/bin/python", "-W", "ignore", "-c", CHECK)


if __name__ == "__main__":
    main()
