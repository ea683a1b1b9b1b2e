"""Serve a reward model over HTTP; see configs/inference_rm.yaml for every setting.

    python examples/nlp/gpt/serve_reward_model.py rm_model_file=reward.nemo trainer.devices=1 inference.port=5555

Ranks beyond those of one model copy serve further replicas. The trainer finds the server through
`remote_rm.reward_model`. If the trainer runs on another machine, set inference.address=0.0.0.0 here.
"""

from nemo_aligner.configuration.command_line import check_command_line, exit_on_config_error
from nemo_aligner.configuration.settings import ModelServerRun

if __name__ == "__main__":  # before the imports below, which take ten seconds
    check_command_line("../../../configs", "inference_rm", ModelServerRun.of)

import torch
from nemo.core.config import hydra_runner

from nemo_aligner.distributed.rank_failure import end_all_ranks_on_error
from nemo_aligner.run.serving import serve_model


@hydra_runner(config_path="../../../configs", config_name="inference_rm")
def main(cfg) -> None:
    with exit_on_config_error(), end_all_ranks_on_error():
        serve_model(cfg)


if __name__ == "__main__":
    torch.multiprocessing.set_start_method("spawn", force=True)
    main()
