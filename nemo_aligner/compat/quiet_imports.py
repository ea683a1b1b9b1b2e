"""Suppresses warnings of NeMo, megatron-core and torch about each other and themselves; import it before them.

They concern deprecated names and packages that `compat` replaces, which a user cannot act on. Warnings about a run's
own settings are kept.
"""

import logging
import os
import warnings

os.environ.setdefault("TOKENIZERS_PARALLELISM", "false")  # checkpoints are written by forks

for category in (DeprecationWarning, FutureWarning):
    warnings.filterwarnings("ignore", category=category, module=r"(torch|megatron|nemo|pytorch_lightning|hydra)\.")
warnings.filterwarnings("ignore", category=UserWarning, module=r"(megatron|hydra)\.")
warnings.filterwarnings("ignore", message="IProgress not found")  # tqdm's, in a notebook without ipywidgets
for library in ("httpx", "httpx2", "tensorboard"):  # they log each request or file at INFO, which Hydra prints
    logging.getLogger(library).setLevel(logging.WARNING)
# NeMo imports an image processor for its vision models, and transformers then advises installing torchvision.
logging.getLogger("transformers.utils.import_utils").addFilter(lambda line: "`CLIPImage" not in line.getMessage())
with warnings.catch_warnings(record=True):  # torch warns of this name, used by megatron-core, despite filters
    import torch.distributed._sharded_tensor  # noqa: F401
