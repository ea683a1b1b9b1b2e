"""Fine-tune a GPT model by rejection sampling; see configs/gpt_rs_actor.yaml for every setting.

    python examples/nlp/gpt/train_gpt_rs_actor.py pretrained_checkpoint.restore_from_path=model.nemo \
        "model.data.data_prefix={train: [train.jsonl], validation: [val.jsonl], test: [val.jsonl]}" \
        model.rs.reward.target=rewards.py:reward

`--profile` traces one RS step after a warm-up step; `--profile 3` traces three (`trainer.rs.profile`).
"""

import os
import signal
import sys

if signal.getsignal(signal.SIGINT) is not signal.SIG_IGN:
    signal.signal(signal.SIGINT, lambda *_: os._exit(130))  # Ctrl-C during the imports needs no traceback

from nemo_aligner.configuration.command_line import check_command_line, in_hydras_words
from nemo_aligner.configuration.interpolations import register_resolvers
from nemo_aligner.configuration.settings import check_settings

if __name__ == "__main__":  # before the imports below, which take ten seconds
    register_resolvers()
    sys.argv = in_hydras_words(sys.argv)
    check_command_line("../../../configs", "gpt_rs_actor", check_settings)

import nemo_aligner.compat.quiet_imports  # noqa: F401  must come first: it silences the imports below

# isort: split
import torch
from nemo.core.config import hydra_runner

from nemo_aligner.distributed.termination import exiting_at_once
from nemo_aligner.run.training import run


@hydra_runner(config_path="../../../configs", config_name="gpt_rs_actor")
def main(cfg) -> None:
    run(cfg)


if __name__ == "__main__":
    torch.multiprocessing.set_start_method("spawn", force=True)
    with exiting_at_once():
        main()
