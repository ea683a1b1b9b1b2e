"""The one place where NeMo 2.0.0, megatron-core 0.9.0 and torch are adapted to each other and to this machine.

Each file in the folder of a library says what ends it: who raises torch reads `torch/`. None knows anything of the rest
of the package, which gives them what they are to put in the place of NeMo's own parts.

`apply()` works around a missing Apex or Transformer Engine and a newer torch, each only where it applies, and fixes
bugs of NeMo and megatron-core everywhere. `cpu.enable()` redirects CUDA names to the CPU for a model whose trainer asks
for it.
"""


def apply() -> None:
    """Adapt the libraries to what is installed. Idempotent.

    Called as soon as `nemo.collections.nlp` is imported, often by a module of this package: no module that is imported
    here may itself import `nemo.collections.nlp` at its top, or the two would wait for each other.
    """
    from nemo_aligner.common import device
    from nemo_aligner.compat import cpu
    from nemo_aligner.compat.megatron import (
        adam_step,
        checkpoint_writer,
        communicators,
        embedding_bucket,
        gather_order,
        gradient_fusion,
        mcore_optimizer,
    )
    from nemo_aligner.compat.nemo import (
        adapters,
        checkpoint_format,
        generation_strategy,
        lightning_version,
        log_noise,
        no_apex,
        resume,
        seed_zero,
        token_ids,
        virtual_stages,
        warm_up,
    )
    from nemo_aligner.compat.torch import numpy_version, torch_version
    from nemo_aligner.compat.transformers import tokenizers

    no_apex.apply()
    for each in (
        torch_version, gradient_fusion, numpy_version, adapters, checkpoint_writer, resume, adam_step, virtual_stages,
        mcore_optimizer, communicators, log_noise, token_ids, warm_up, lightning_version, tokenizers, seed_zero,
        generation_strategy, embedding_bucket, gather_order, checkpoint_format,
    ):  # fmt: skip
        each.apply()
    cpu.follow_trainers()
    if device.on_cpu():
        cpu.redirect_nemo()
