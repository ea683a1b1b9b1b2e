"""TRL's GRPO with colocated vLLM for a time budget. On a CPU it generates with transformers, to rehearse."""

from typing import Any

import pyarrow
import torch
from datasets import Dataset
from omegaconf import OmegaConf
from transformers import TrainerCallback
from trl import GRPOConfig, GRPOTrainer

from benchmarks.gsm8k import task
from benchmarks.gsm8k.budget import Budget, trainer_arguments


def main() -> None:
    options, on_gpu = trainer_arguments(), torch.cuda.is_available()

    class Clock(TrainerCallback):
        def on_train_begin(self, args: Any, state: Any, control: Any, **_: Any) -> None:
            self.budget = Budget(options)

        def on_step_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
            control.should_training_stop = self.budget.end_step(state.global_step, trainer.model.named_parameters())

    def reward(completions: list, completion_ids: list[list[int]], answer: list[str], **_: Any) -> list[float]:
        finished = [ids[-1] == trainer.processing_class.eos_token_id for ids in completion_ids]
        return task.reward([messages[-1]["content"] for messages in completions], answer, finished)

    # Like ours: float32 master weights, bf16 compute, a constant learning rate and no activation checkpointing.
    # Importance sampling correction is off: our trainer has none, and it would cost TRL another forward pass.
    settings: dict[Any, Any] = {
        "output_dir": str(options.run), "seed": options.seed, "max_steps": 2000, "save_strategy": "no",
        "report_to": [], "logging_steps": 1, "disable_tqdm": True, "lr_scheduler_type": "constant",
        "max_completion_length": task.MAX_LENGTH, "per_device_train_batch_size": 32, "gradient_accumulation_steps": 16,
        "bf16": on_gpu, "use_cpu": not on_gpu, "model_init_kwargs": {"dtype": "float32"},
        "gradient_checkpointing": False, "use_vllm": on_gpu, "vllm_gpu_memory_utilization": 0.15,
        "vllm_max_model_length": 1024, "vllm_importance_sampling_correction": False,
        **OmegaConf.from_dotlist(options.settings),
    }  # fmt: skip
    # The fingerprint avoids hashing the table, which fails with datasets 5.2 and pyarrow 27.
    dataset = Dataset(pyarrow.Table.from_pylist(task.read_split(options.run.parent, "train")), fingerprint="gsm8k")
    trainer = GRPOTrainer(options.model, reward, GRPOConfig(**settings), dataset, callbacks=[Clock()])
    trainer.train()


if __name__ == "__main__":
    main()
