"""Exports a loaded policy as a Hugging Face folder, by way of the archives from which `megatron-rs convert` does so."""

import contextlib
from pathlib import Path

import torch

from nemo_aligner.common.log import warn_once
from nemo_aligner.common.precision import is_bf16
from nemo_aligner.common.settings import value_at
from nemo_aligner.common.stored_files import workspace
from nemo_aligner.convert.export import nemo_to_hf
from nemo_aligner.convert.export.peft_adapters import export_adapters
from nemo_aligner.distributed.agreement import fail_on_all_ranks, from_first_process, wait_for_all_ranks
from nemo_aligner.distributed.collectives import over_ranks
from nemo_aligner.errors import ConfigError
from nemo_aligner.layers.hooks import hooked_modules
from nemo_aligner.models.nlp.gpt.lora_base import check_base_is_saved
from nemo_aligner.models.nlp.gpt.protocol import Policy
from nemo_aligner.models.nlp.gpt.saving import save_base_to, save_to
from nemo_aligner.models.restore import load_checkpoint_model_config
from nemo_aligner.run.storage.claim import report_displaced
from nemo_aligner.run.storage.outputs import Outputs

# Scripts for transformers save their tokenizer into the model's folder.
_TOKENIZER_FILES = (
    "tokenizer.json", "tokenizer_config.json", "chat_template.jinja", "special_tokens_map.json", "added_tokens.json",
    "vocab.json", "merges.txt", "tokenizer.model",
)  # fmt: skip


def export_policy(policy: Policy, folder: Path, merge_adapters: bool) -> None:
    """Carry out the policy's `save_pretrained`. The first rank writes the folder. Collective."""
    wait_for_all_ranks("save_pretrained")
    if not (merge_adapters or policy.use_peft):
        raise ConfigError("merge_adapters=False writes only LoRA adapters, but the model has none; leave it out")
    if added := list(policy.learner.added.by_name()):
        _check_only_the_loss_uses(policy, added)
        warn_once(f"the export has only the language model, without {', '.join(added)}; save_to keeps those too")
    folder = folder.expanduser().resolve()
    if not merge_adapters:
        check_base_is_saved(policy)
    source = value_at(policy.cfg, "hf_base_model.name")
    if policy.use_peft and (str(folder) in policy.whole_archives or (source and Path(source).resolve() == folder)):
        raise ConfigError(f"{folder} is the base model, which its adapters and checkpoints need; give another folder")
    with contextlib.ExitStack() as stack:

        def reserve() -> Path:
            if not _outputs_for(folder).claim(folder, "folder"):
                raise ConfigError(f"{folder} has changed since save_pretrained wrote it; give another, or remove it")
            folder.parent.mkdir(parents=True, exist_ok=True)
            return stack.enter_context(workspace(folder, "archives"))

        archives = from_first_process(reserve)
        trained = archives / "trained.nemo"
        base = archives / "base.nemo" if policy.use_peft and merge_adapters else None
        save_to(policy, trained)
        if base is not None:
            save_base_to(policy, base)

        def export() -> None:
            if torch.distributed.get_rank() == 0:
                _export(policy, trained, base, folder)

        fail_on_all_ranks(export, ConfigError, OSError)
    if not policy.use_peft:
        policy.whole_archives.add(str(folder))


def _check_only_the_loss_uses(policy: Policy, added: list[str]) -> None:
    """Raise ConfigError if a hook may bring the added parameters into the model's output. Collective."""
    has_hooks = any(hooked_modules(chunk) for chunk in policy.get_model_module_list())
    if over_ranks("MAX", int(has_hooks)):
        raise ConfigError(
            f"a Hugging Face model has neither the policy's hooks nor {', '.join(added)}, so it could compute other "
            "outputs; remove the hooks to export the model without them, or call save_to"
        )


def _outputs_for(folder: Path) -> Outputs:
    """Return the record of the files that `save_pretrained` has written into this folder, and so may replace."""
    return Outputs(folder.with_name(f".{folder.name}.outputs.json"), overwritable=_TOKENIZER_FILES)


def _export(policy: Policy, trained: Path, base: Path | None, folder: Path) -> None:
    precision = "bf16" if is_bf16(policy.cfg.precision) and policy.megatron_amp_O2 else "32"
    outputs = _outputs_for(folder)
    outputs.claim(folder, "folder")
    with outputs.writing(folder) as staged:
        if base is not None:
            nemo_to_hf.export(base, staged, precision, lora_path=trained)
        elif policy.use_peft:
            export_adapters(trained, staged, precision)
        else:
            nemo_to_hf.export(trained, staged, precision)
    if base is not None or not policy.use_peft:
        nemo_to_hf.mention_omitted(load_checkpoint_model_config(str(base or trained)))
    report_displaced(outputs)
