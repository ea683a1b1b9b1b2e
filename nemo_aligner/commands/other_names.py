"""Pointers from the argument names of TRL and vLLM to ours."""

from typing import Any

import typer
from typer.core import TyperCommand

from nemo_aligner.commands.help import set_placeholders

_OURS = {
    "learning_rate": "--lr",
    "max_steps": "--max-steps",
    "num_train_epochs": "--epochs",
    "per_device_train_batch_size": "--batch-size (prompts per step, over all GPUs)",
    "generation_batch_size": "--batch-size (prompts per step, over all GPUs)",
    "gradient_accumulation_steps": "--batch-size; gradients are accumulated automatically",
    "num_generations": "--samples-per-prompt",
    "num_return_sequences": "--samples-per-prompt",
    "max_completion_length": "--max-length",
    "max_new_tokens": "--max-length",
    "max_tokens": "--max-length",
    "max_prompt_length": "model.data.seq_length=N (prompt and response together)",
    "temperature": "--temperature",
    "top_p": "--top-p",
    "top_k": "model.rs.sampling_params.top_k=K with train",
    "stop": "--end",
    "seed": "--seed",
    "use_peft": "--lora",
    "lora_r": "--lora-rank",
    "lora_alpha": "model.peft.lora_tuning.alpha=X",
    "lora_dropout": "model.peft.lora_tuning.adapter_dropout=X",
    "lora_target_modules": "'model.peft.lora_tuning.target_modules=[attention]'",
    "model": "the first argument, without a flag",
    "model_name_or_path": "the first argument, without a flag",
    "dataset": "--prompts",
    "dataset_name": "--prompts",
    "eval_dataset": "--validation",
    "reward_funcs": "--reward",
    "reward_weights": "--weight X, once for each --reward",
    "environment_factory": "--environment",
    "output_dir": "--run with train, --output otherwise",
    "report_to": "--wandb PROJECT; TensorBoard is always on",
    "eval_steps": "trainer.rs.val_check_interval=N",
    "save_steps": "trainer.rs.save_interval=N",
    "logging_steps": "nothing: every step is logged",
    "weight_decay": "model.optim.weight_decay=X",
    "warmup_steps": "model.optim.sched.warmup_steps=N",
    "lr_scheduler_type": "model.optim.sched.name=NAME and model.optim.sched.min_lr=X",
    "max_grad_norm": "trainer.rs.gradient_clip_val=X",
    "bf16": "nothing: bf16 is the default on GPUs (trainer.precision)",
    "gradient_checkpointing": "nothing: activation checkpointing is turned on when memory is short",
    "resume_from_checkpoint": "the same command again: it resumes the run",
    "load_best_model_at_end": "--best",
    "use_vllm": "nothing: the built-in engine samples from the training weights",
    "tensor_parallel_size": "--tensor-parallel",
    "base_url": "the URL in place of the model",
    "api_key": "the environment variable OPENAI_API_KEY, or --api-key-env",
    "beta": "--kl-penalty, which is per response, not per token",
    "kl_coef": "--kl-penalty",
    "mask_truncated_completions": "nothing, as that is the default; --train-on-truncated turns it off",
}
_MAPPINGS = ("--columns", "--extra-body")


def pointer(name: str) -> str | None:
    """What to say about another library's argument, given with or without dashes; None if it is not known."""
    ours = _OURS.get(name.lstrip("-").replace("-", "_"))
    return ours and f"{name} is not known here; use {ours}"


class CommandWithPointers(TyperCommand):
    """Answers an unknown option that TRL or vLLM has with our name for it, and warns of a repeated mapping."""

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        known = {name for parameter in self.params for name in parameter.opts}
        given = [argument.partition("=")[0] for argument in args if argument.startswith("--")]
        for name in given:
            if name not in known and (advice := pointer(name)):
                raise typer.BadParameter(advice, ctx)
        for name in _MAPPINGS:
            if given.count(name) > 1:
                warning = f"only the last {name} is used; put all entries in one mapping, as in '{{a: b, c: d}}'"
                typer.echo(f"warning: {warning}", err=True)
        return super().parse_args(ctx, args)

    def format_help(self, ctx: Any, formatter: Any) -> None:
        set_placeholders(self.get_params(ctx))
        super().format_help(ctx, formatter)
