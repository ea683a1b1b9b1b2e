"""Seconds to sample and to train if all prompts begin with the same 0, 500 or 2,000 tokens, beside other engines.

    python -m benchmarks.sampling.common_prefix [--llama-server PROGRAM] [--trl] [--vllm] [--save FILE]

16 different questions follow the prefix. Sampling gives each one greedy response of 16 tokens; training is one
optimizer step on 16 answers. Every repetition computes the prefix anew, as it would after an update of the weights.
All engines get the same token ids and unquantized weights, and run one after another, each in its own process.
"""

import argparse
import json
import multiprocessing
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path

from huggingface_hub import snapshot_download
from transformers import AutoTokenizer

from benchmarks.sampling import prefix_peers
from benchmarks.sampling.prefix_peers import NUM_NEW_TOKENS, Job, shortest_time
from benchmarks.support.report import hardware, say

NUM_QUESTIONS = 16
ANSWER = " The order needs the approval of the office that the rule names for its size."


def job_of(tokenizer, num_common: int) -> Job:
    rules = "".join(f"Rule {n}: orders above {7 * n} items need the approval of office {n % 9}.\n" for n in range(200))
    prefix = tokenizer.encode(rules, add_special_tokens=False)[:num_common]
    texts = (f"\nQuestion {n}: Who approves {3 * n + 2} lamps for branch {n}?\nAnswer:" for n in range(NUM_QUESTIONS))
    questions = [tokenizer.encode(text, add_special_tokens=False) for text in texts]
    return Job(prefix, questions, [*tokenizer.encode(ANSWER, add_special_tokens=False), tokenizer.eos_token_id])


def sample(folder: str, jobs: list[Job]) -> list[tuple[float, list]]:
    import torch

    from nemo_aligner import load_policy
    from nemo_aligner.data.rollout import Prompt

    policy = load_policy(folder, f"model.rs.length_params.min_length={NUM_NEW_TOKENS}")

    def respond(job: Job) -> list[list[int]]:
        prompts = [Prompt(torch.tensor(tokens), index) for index, tokens in enumerate(job.prompts)]
        with policy.sampler.sampling({"max_length": NUM_NEW_TOKENS, "params": {"use_greedy": True}}):
            (rollouts,) = policy.roll_out([prompts], 1)
        return [each.response.tolist() for each in rollouts]

    return [shortest_time(respond, job) for job in jobs]


def train(folder: str, jobs: list[Job]) -> list[tuple[float, float]]:
    import torch

    from nemo_aligner import load_policy
    from nemo_aligner.data.rollout import Prompt, Rollout, RolloutBatch
    from nemo_aligner.optim.learner import configure_batch_sizes
    from nemo_aligner.optim.step import optimizer_step

    policy = load_policy(folder, f"model.optim.lr={prefix_peers.LEARNING_RATE}")
    optimizer = policy.get_optimizer()
    policy.prepare_for_training()
    configure_batch_sizes(mbs=1, gbs=NUM_QUESTIONS)

    def step(job: Job) -> float:
        prompts = (Prompt(torch.tensor(tokens), index) for index, tokens in enumerate(job.prompts))
        batch = RolloutBatch([Rollout(each, torch.tensor(job.answer), is_end=True) for each in prompts], job.answer[-1])
        return optimizer_step(policy, optimizer, batch, 1.0)[0]

    return [shortest_time(step, job) for job in jobs]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-135M-Instruct", help="a Llama, by name or folder")
    parser.add_argument("--prefixes", type=int, nargs="+", default=[0, 500, 2000], help="in tokens")
    parser.add_argument("--llama-server", type=Path, help="sample with this program of llama.cpp, too")
    parser.add_argument("--vllm", action="store_true", help="sample with vLLM, too; it needs a GPU")
    parser.add_argument("--trl", action="store_true", help="train with TRL's SFTTrainer, too")
    parser.add_argument("--save", type=Path)
    args = parser.parse_args()

    files = ["*.json", "*.txt", "*.safetensors"]
    folder = args.model if Path(args.model).is_dir() else snapshot_download(args.model, allow_patterns=files)
    jobs = [job_of(AutoTokenizer.from_pretrained(folder), length) for length in args.prefixes]
    engines = {
        "sampling": (sample,),
        "sampling, llama.cpp": args.llama_server and (prefix_peers.llama_cpp, args.llama_server),
        "sampling, vLLM": args.vllm and (prefix_peers.vllm,),
        "training": (train,),
        "training, TRL": args.trl and (prefix_peers.trl,),
    }
    seconds, outputs, agreement = {}, {}, {}
    say(f"{'prefix':22}" + "".join(f"{length:9}" for length in args.prefixes))
    for name, (function, *more) in ((name, engine) for name, engine in engines.items() if engine):
        with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as process:
            seconds[name], outputs[name] = zip(*process.submit(function, folder, jobs, *more).result(), strict=True)
        if (ours := name.partition(",")[0]) != name:
            agreement[name] = [compared(*pair) for pair in zip(outputs[ours], outputs[name], strict=True)]
        say(f"{name:22}" + "".join(f"{each:9.2f}" for each in seconds[name]) + f"   {agreement.get(name, '')}")
    if args.save:
        record = {"machine": hardware(), "model": args.model, "prefixes": args.prefixes}
        args.save.write_text(json.dumps({**record, "seconds": seconds, "agreement": agreement}, indent=2) + "\n")


def compared(ours: float | list, theirs: float | list) -> str:
    if isinstance(ours, float):
        return f"loss {ours:.4f} and {theirs:.4f}"
    return f"{sum(a == b for a, b in zip(ours, theirs, strict=True))} of {len(ours)} responses equal"


if __name__ == "__main__":
    main()
