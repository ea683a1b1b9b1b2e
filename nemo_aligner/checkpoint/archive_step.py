"""Reads which step's model a run's archive holds, without importing torch."""

from pathlib import Path

from omegaconf import OmegaConf

from nemo_aligner.checkpoint.archive import CONFIG_FILE, opened

OF_STEP = "rs.of_step"  # in the config of an archive that was made from a checkpoint
RUN_STEP = "rs.run_step"  # in the config of a run's final archive: the steps that the run had done


def step_of_archive(archive: Path, key: str = OF_STEP) -> int | None:
    """Return the training step that a `.nemo` archive's config records under `key`; None if it records none.

    By default, this is the step of the checkpoint that the archive was made from. With the key `RUN_STEP`, it is the
    number of steps that the run had done when it wrote its final archive.
    """
    with opened(archive, only={CONFIG_FILE}) as found:
        return OmegaConf.select(found.config(), key)
