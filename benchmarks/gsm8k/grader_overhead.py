"""How much the built-in maths grader slows down adaptive sampling, compared with a reward that takes no time.

    python -m benchmarks.gsm8k.grader_overhead FOLDER    # FOLDER has the splits that `benchmarks.gsm8k` wrote

Each turn samples one step's prompts twice with the same random numbers: with the grader, then with a table of its
verdicts. The first turn, which compiles kernels and captures CUDA graphs, is not counted.
"""

import argparse
import math
import statistics
import time
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace

import nemo_aligner.compat.quiet_imports  # noqa: F401

# isort: split
import torch

from benchmarks.gsm8k import task
from benchmarks.report import hardware
from nemo_aligner import load_policy
from nemo_aligner.algorithms.step_store import StepStore, UnscoredRollouts
from nemo_aligner.configuration.command_line import configuration
from nemo_aligner.models.nlp.gpt.direct_use import tokenized_prompts
from nemo_aligner.monitoring.rollout_log import RolloutLog
from nemo_aligner.rewards.build import build_reward
from nemo_aligner.rewards.names import GRADERS
from nemo_aligner.rollout import Rollout, RolloutBatch
from nemo_aligner.sampling.budget import Budget
from nemo_aligner.sampling.phase import RolloutPhase
from nemo_aligner.sampling.selection import Acceptance, Selection
from nemo_aligner.sampling.settings import SelectionSettings
from nemo_aligner.tensors import gc_frozen


class KnownVerdicts:
    """A reward that looks up what the grader said of the rollout with the same prompt and number."""

    def __init__(self, graded: list[Rollout]):
        self._rewards = {(each.prompt.index, each.number): each.reward or 0.0 for each in graded}

    def infer_rm(self, batch: RolloutBatch) -> SimpleNamespace:
        rewards = [self._rewards.get((each.prompt.index, each.number), 0.0) for each in batch.rollouts]
        return SimpleNamespace(result=lambda: torch.tensor(rewards))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("folder", type=Path)
    parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-360M-Instruct")
    parser.add_argument("--prompts", type=int, default=64, help="of a step")
    parser.add_argument("--max-length", type=int, default=task.MAX_LENGTH)
    parser.add_argument("--workers", type=int, default=8, help="grader processes")
    parser.add_argument("--turns", type=int, default=4)
    args = parser.parse_args()
    policy = load_policy(args.model, f"model.rs.generation.max_rows_in_flight={8 * args.prompts}")
    problems = task.read_split(args.folder, "train")[: args.prompts * (args.turns + 1)]
    prompts = tokenized_prompts(problems, policy.tokenizer)
    wanted = Budget(8, Selection(1, Acceptance(1.0), SelectionSettings(), seed=0).accept_first, 1, 32)
    store = StepStore(RolloutLog(None, policy.tokenizer, (), 0), UnscoredRollouts(None, 0, {}), "train", 0)

    def sample(reward: object, turn: int) -> tuple[list[Rollout], float]:
        of_step, size = prompts[turn * args.prompts :][: args.prompts], math.gcd(8, args.prompts)
        batches = [of_step[start : start + size] for start in range(0, args.prompts, size)]
        phase = RolloutPhase(policy, reward, lambda is_done: is_done, lambda progress: None)
        with torch.no_grad(), policy.sampling(args.max_length, turn, None, {}):
            start = time.perf_counter()
            return phase.run(batches, wanted, store), time.perf_counter() - start

    settings = [f"model.rs.reward.target={GRADERS['math']}", f"model.rs.reward.num_workers={args.workers}"]
    ratios = []
    with closing(build_reward(configuration("gpt_rs_actor", settings), policy.tokenizer)) as grader, gc_frozen():
        for turn in range(args.turns + 1):
            graded, with_grader = sample(grader, turn)
            _, with_table = sample(KnownVerdicts(graded), turn)
            ratios += [with_grader / with_table] if turn else []
            num_tokens = sum(len(each.response) for each in graded)
            print(f"{len(graded)} responses, {num_tokens} tokens: grader {with_grader:.2f} s, table {with_table:.2f} s")
    print(hardware())
    print(f"grader / table: median {statistics.median(ratios):.2f} ({min(ratios):.2f}-{max(ratios):.2f})")


if __name__ == "__main__":
    main()
