"""TRL's GRPO for a time budget: python -m benchmarks.sentiment.train_grpo FOLDER RUN SECONDS SEED [KEY=VALUE ...]"""

import sys
import time
from pathlib import Path
from typing import Any

import pyarrow
from datasets import Dataset
from omegaconf import OmegaConf
from peft import LoraConfig
from transformers import TrainerCallback
from trl import GRPOConfig, GRPOTrainer

from benchmarks.sentiment import task


def main(folder: str, run: str, seconds: str, seed: str, *given: str) -> None:
    class Clock(TrainerCallback):
        """The step in which the time runs out still counts, which favours GRPO."""

        def on_train_begin(self, args: Any, state: Any, control: Any, **_: Any) -> None:
            task.classifier()
            self.start = time.monotonic()

        def on_step_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
            print(f"step {state.global_step}/{state.global_step}", flush=True)
            control.should_training_stop = time.monotonic() - self.start >= float(seconds)

    def reward(prompts: list[str], completions: list[str], **_: Any) -> list[float]:
        return task.logits(prompts, completions)[:, 1].tolist()

    tokenizer, stops = task.policy_tokenizer()
    # Like ours: float32, a constant learning rate, no dropout and no activation checkpointing.
    settings: dict[Any, Any] = {
        "output_dir": run, "seed": int(seed), "max_steps": 10_000, "save_strategy": "no", "report_to": [],
        "disable_tqdm": True, "lr_scheduler_type": "constant", "use_cpu": True, "bf16": False, "disable_dropout": True,
        "model_init_kwargs": {"dtype": "float32"}, "gradient_checkpointing": False, "per_device_train_batch_size": 32,
        "max_completion_length": task.MAX_LENGTH, "generation_kwargs": {"eos_token_id": stops},
        **OmegaConf.from_dotlist(list(given)),
    }  # fmt: skip
    rank = settings.pop("lora_rank", None)
    lora = rank and LoraConfig(r=rank, lora_alpha=rank, target_modules="all-linear", task_type="CAUSAL_LM")
    # The fingerprint avoids hashing the table, which fails with datasets 5.2 and pyarrow 27.
    dataset = Dataset(pyarrow.table({"prompt": task.read_split(Path(folder), "train")}), fingerprint="openings")
    trainer = GRPOTrainer(
        task.POLICY,
        reward,
        GRPOConfig(**settings),
        dataset,
        processing_class=tokenizer,
        callbacks=[Clock()],
        peft_config=lora,
    )
    trainer.train()
    (trainer.model.merge_and_unload() if lora else trainer.model).save_pretrained(Path(run, "model"))


if __name__ == "__main__":
    main(*sys.argv[1:])
