"""Scores the snapshots of both trainers with one engine, the same prompts and the same random numbers."""

import argparse
import json
from pathlib import Path

import numpy as np
import torch

from benchmarks.gsm8k import task
from nemo_aligner import load_policy
from nemo_aligner.convert.name_map import hf_names, pack


class Evaluator:
    """Accuracies are [mean, standard error over problems] in percent. Sampling uses temperature 1."""

    def __init__(self, model: str, problems: list[dict], num_samples: int):
        self._policy = load_policy(model, "model.rs.generation.max_rows_in_flight=1024")
        self._problems, self._num_samples = problems, num_samples

    def score(self, with_samples: bool = True) -> dict[str, list[float]]:
        """Greedy accuracy of the current weights, and optionally pass@1 and pass@k."""
        values = {"greedy": self._verdicts(1, use_greedy=True)[:, 0]}
        if with_samples and self._num_samples:
            verdicts = self._verdicts(self._num_samples, use_greedy=False)
            values |= {"pass@1": verdicts.mean(1), f"pass@{self._num_samples}": verdicts.max(1)}
        return {
            name: [round(100 * each.mean(), 2), round(100 * each.std(ddof=1) / len(each) ** 0.5, 2)]
            for name, each in values.items()
        }

    def score_run(self, run: Path) -> dict:
        """The run's record, with each snapshot's scores. A folder without a record scores the loaded weights."""
        if not (run / "training.json").exists():
            return {"snapshots": [{"step": 0, "seconds": 0.0, **self.score()}]}
        record = json.loads((run / "training.json").read_text())
        for snapshot in record["snapshots"]:
            weights = torch.load(run / f"{snapshot['step']}.pt", mmap=True)
            for name, parameter in self._policy.get_model_module_list()[0].named_parameters():
                tensor = pack([weights[each] for each in hf_names(name)], self._policy.cfg.num_query_groups)
                parameter.data[: len(tensor)] = tensor  # our embedding table is padded
            snapshot |= self.score(with_samples=snapshot is record["snapshots"][-1])
        return record

    def _verdicts(self, n: int, use_greedy: bool) -> np.ndarray:
        """float64 [problems, n]."""
        groups = self._policy.sample(self._problems, n, max_length=task.MAX_LENGTH, use_greedy=use_greedy, seed=0)
        rows = []
        for group, problem in zip(groups, self._problems, strict=True):
            ids = [each.response.tolist() for each in group]
            texts = self._policy.tokenizer.tokenizer.decode(ids, skip_special_tokens=True)
            rows.append(task.reward(texts, [problem["answer"]] * n, [each.is_end for each in group]))
        return np.array(rows)


def main() -> None:
    parser = argparse.ArgumentParser(description="Writes SPLIT.json into the folder of each run.")
    parser.add_argument("model")
    parser.add_argument("split")
    parser.add_argument("samples", type=int)
    parser.add_argument("runs", nargs="+", type=Path, help="the untrained model's folder must come first")
    parser.add_argument("--limit", type=int)
    args = parser.parse_args()
    evaluator = Evaluator(args.model, task.read_split(args.runs[0].parent, args.split)[: args.limit], args.samples)
    for run in args.runs:
        (run / f"{args.split}.json").write_text(json.dumps(evaluator.score_run(run)))


if __name__ == "__main__":
    main()
