"""Serve a Python reward function over HTTP; see configs/inference_python_reward.yaml for every setting.

    python examples/nlp/gpt/serve_python_reward.py reward.target=rewards.py:exact_match tokenizer=policy.nemo

docs/reference/rewards.md describes the arguments that the function receives. The server needs neither a GPU
nor a model. The trainer finds the server through `remote_rm.reward_model`. If the trainer runs on another machine, set
inference.address=0.0.0.0 here.
"""

from nemo_aligner.configuration.command_line import check_command_line, exit_on_config_error
from nemo_aligner.configuration.settings import FunctionServerRun

if __name__ == "__main__":  # before the imports below, which take ten seconds
    check_command_line("../../../configs", "inference_python_reward", FunctionServerRun.of)

from nemo.core.config import hydra_runner

from nemo_aligner.run.serving import serve_function


@hydra_runner(config_path="../../../configs", config_name="inference_python_reward")
def main(cfg) -> None:
    with exit_on_config_error():
        serve_function(cfg)


if __name__ == "__main__":
    main()
