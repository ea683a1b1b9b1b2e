"""What the server of `launch.py` imports before it forks the first process: the training script, and so NeMo."""

import gc
import importlib
import runpy
from multiprocessing import spawn

gc.disable()  # imports leave little garbage

from omegaconf import OmegaConf  # noqa: E402

from nemo_aligner.configuration.command_line import configuration  # noqa: E402
from tests.support import shortcuts  # noqa: E402
from tests.support.launch import SCRIPT  # noqa: E402

runpy.run_path(str(SCRIPT), run_name="imports_only")
# What commands import late, and what the modules of tests import.
for name in (
    "nemo_aligner.commands.main", "nemo_aligner.commands.train", "nemo_aligner.offline.local_model",
    "nemo_aligner.monitoring.report.page", "jsonschema", "openai", "pytest", "tests.support.tiny",
    "torch.utils.tensorboard", "peft", "scipy.stats",
):  # fmt: skip
    importlib.import_module(name)
shortcuts.apply()
spawn._fixup_main_from_path = lambda path: None  # or a fork would first repeat the script that has started it
# Fills the caches of the YAML file and of the parsers of overrides and interpolations.
OmegaConf.to_container(configuration("gpt_rs_actor", ["++a={b: [c.d, '1']}", "trainer.rs.max_steps=1"]), resolve=True)
gc.freeze()  # a fork's garbage collections then don't touch, and so don't copy, the memory that all forks share
gc.enable()
