"""Does rejection sampling teach a model TextArena's FrozenLake? Compared with random selection, on unseen boards.

    pip install textarena
    python examples/textarena/study.py runs/frozen_lake

To fit in a few CPU minutes, the model is a two-layer Llama that has only seen random moves.
"""

import json
import multiprocessing
import random
import statistics
import sys
from collections.abc import Callable
from pathlib import Path

import nemo_aligner.compat.quiet_imports  # noqa: F401  must come first: it silences the imports below

# isort: split
import torch
from game import FrozenLake
from tokenizers import Regex, Tokenizer, decoders, models, pre_tokenizers, trainers
from transformers import LlamaConfig, LlamaForCausalLM, PreTrainedTokenizerFast

from nemo_aligner import load_policy
from nemo_aligner.commands.main import app

ENVIRONMENT = f"{Path(__file__).with_name('game.py')}:FrozenLake"
SEEDS, NUM_TEST_BOARDS, NUM_VALIDATION_BOARDS, NUM_TEST_SAMPLES, MAX_TURNS = (1, 2, 3), 64, 8, 4, 8
METHODS = {"rejection sampling": [], "random selection": ["model.rs.selection.at_random=true"]}
MOVES = {"[up]": (-1, 0), "[down]": (1, 0), "[left]": (0, -1), "[right]": (0, 1)}
TEMPLATE = (
    "{% for m in messages %}<|{{ m.role }}|>{{ m.content }}<|end|>{% endfor %}"
    "{% if add_generation_prompt %}<|assistant|>{% endif %}"
)


def main(folder: Path) -> None:
    folder.mkdir(parents=True, exist_ok=True)
    boards = distinct_boards()
    test, others = boards[:NUM_TEST_BOARDS], boards[NUM_TEST_BOARDS:]
    validation, training = others[:NUM_VALIDATION_BOARDS], others[NUM_VALIDATION_BOARDS:]
    for name, seeds in (("train", training), ("validation", validation)):
        write(folder / f"{name}.jsonl", [prompt(seed) for seed in seeds])
    games = [random_game(seed) for seed in training]
    write(folder / "random_games.jsonl", [{"messages": game} for game in games])
    if not (folder / "untrained").exists():
        in_fork(save_untrained_model, folder / "untrained", games)

    start = folder / "start"
    shown = ["--rollouts", folder / "random_games.jsonl", "model.data.assistant_turns=all"]
    results = {"start": [measure(start, test, [folder / "untrained", *shown, "--epochs", 4, "--lr", 3e-3])]}
    for seed in SEEDS:
        for method, settings in METHODS.items():
            arguments = [
                archive(start), "--prompts", folder / "train.jsonl", "--validation", folder / "validation.jsonl",
                "--environment", ENVIRONMENT, "--seed", seed, "--max-steps", 8, "-n", 8, "--max-length", 4,
                "--lr", 1e-3, "trainer.rs.val_check_interval=8", "trainer.rs.val_at_start=false",
                "model.data.allow_empty_prompts=true", f"model.rs.environment.max_turns={MAX_TURNS}",
                "model.rs.environment.num_at_once=32", *settings,
            ]  # fmt: skip
            run = folder / f"{method.replace(' ', '_')}_{seed}"
            results.setdefault(method, []).append(measure(run, test, arguments))
    for method, runs in results.items():
        print(f"{method}: " + "; ".join(summary(name, [run[name] for run in runs]) for name in ("won", "score")))


def distinct_boards() -> list[int]:
    """One seed for each placement of the holes."""
    by_board = {FrozenLake().reset(seed): seed for seed in range(1000)}
    return list(by_board.values())


def prompt(seed: int) -> dict:
    return {"messages": [{"role": "user", "content": ""}], "seed": seed}


def random_game(seed: int) -> list[dict]:
    """Uniformly random moves that stay on the board, whatever the holes and the goal."""
    lake, rng, messages = FrozenLake(), random.Random(-seed), []
    observation = lake.reset(seed)
    while observation is not None and len(messages) < 2 * MAX_TURNS:
        row, column = lake.game.state.game_state["player_pos"]
        move = rng.choice([move for move, (y, x) in MOVES.items() if 0 <= row + y < 4 and 0 <= column + x < 4])
        messages += [{"role": "user", "content": observation}, {"role": "assistant", "content": move}]
        observation = lake.reply_to(move)
    return messages


def save_untrained_model(folder: Path, games: list[list[dict]]) -> None:
    """With a tokenizer that has one token for each cell of the board and each other line of the game's text."""
    backend = Tokenizer(models.BPE())
    pieces = pre_tokenizers.Split(Regex(r"\|[^|\n]*\n*|[^\n]+\n*"), "isolated")
    as_bytes = pre_tokenizers.ByteLevel(add_prefix_space=False, use_regex=False)
    backend.pre_tokenizer, backend.decoder = pre_tokenizers.Sequence([pieces, as_bytes]), decoders.ByteLevel()
    trainer = trainers.BpeTrainer(vocab_size=1000, initial_alphabet=as_bytes.alphabet(), show_progress=False)
    backend.train_from_iterator((message["content"] for game in games for message in game), trainer)
    tokenizer = PreTrainedTokenizerFast(tokenizer_object=backend, eos_token="<|end|>", chat_template=TEMPLATE)
    tokenizer.add_tokens(["<|user|>", "<|assistant|>"], special_tokens=True)
    tokenizer.save_pretrained(folder)
    torch.manual_seed(0)
    config = LlamaConfig(
        vocab_size=len(tokenizer), hidden_size=64, intermediate_size=128, num_hidden_layers=2, num_attention_heads=2,
        max_position_embeddings=512, bos_token_id=None, eos_token_id=tokenizer.eos_token_id,
    )  # fmt: skip
    LlamaForCausalLM(config).save_pretrained(folder)


def measure(run: Path, test: list[int], arguments: list) -> dict[str, float]:
    """Train, unless that is done, and play the test boards."""
    result = run / "result.json"
    if not result.exists():
        common = ["--run", run, "--batch-size", 16, "model.data.seq_length=512", "trainer.rs.report=false"]
        in_fork(app, ["train", *map(str, [*arguments, *common])])
        in_fork(play, run, test, result)
    print(run.name, result.read_text(), flush=True)
    return json.loads(result.read_text())


def play(run: Path, boards: list[int], result: Path) -> None:
    policy, limits = load_policy(archive(run)), {"max_length": 4, "max_turns": MAX_TURNS, "seed": 0}
    groups = policy.sample([prompt(seed) for seed in boards], NUM_TEST_SAMPLES, environment=ENVIRONMENT, **limits)
    scores = [rollout.episode.environment.final_reward for group in groups for rollout in group]
    result.write_text(json.dumps({"won": scores.count(1.0) / len(scores), "score": statistics.mean(scores)}))


def archive(run: Path) -> Path:
    """The model at the end of a run."""
    return run / "checkpoints" / f"{run.name}.nemo"


def summary(name: str, values: list[float]) -> str:
    """The mean, with the standard error over the seeds."""
    error = f" ± {statistics.stdev(values) / len(values) ** 0.5:.3f}" if len(values) > 1 else ""
    return f"{name} {statistics.mean(values):.3f}{error} ({', '.join(f'{value:.3f}' for value in values)})"


def in_fork(function: Callable, *arguments: object) -> None:
    """Each run needs a fresh process; a fork saves importing NeMo again."""
    process = multiprocessing.get_context("fork").Process(target=function, args=arguments)
    process.start()
    process.join()
    if process.exitcode:
        sys.exit(process.exitcode)


def write(path: Path, records: list[dict]) -> None:
    path.write_text("".join(json.dumps(record) + "\n" for record in records))


if __name__ == "__main__":
    main(Path(sys.argv[1]).resolve())
