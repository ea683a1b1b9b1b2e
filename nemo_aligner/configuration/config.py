"""Resolves the config of a training run, once, before anything is loaded."""

import copy
from dataclasses import dataclass

from omegaconf import DictConfig, OmegaConf

from nemo_aligner.checkpoint.archive import KEY
from nemo_aligner.configuration.config_checks import check_rs_config
from nemo_aligner.configuration.continuing import checkpoint_to_resume, draft_of_script, resume
from nemo_aligner.configuration.interpolations import resolve_interpolations
from nemo_aligner.configuration.numbers import check_numbers
from nemo_aligner.configuration.scoring import Scoring
from nemo_aligner.configuration.settings import RunSettings
from nemo_aligner.configuration.shared_choices import for_script
from nemo_aligner.configuration.typed_text import read_escapes
from nemo_aligner.models.restore import load_checkpoint_model_config, override_model_config
from nemo_aligner.optim.learning_rate import lower_rate_to_hold
from nemo_aligner.rewards.sources import implied_list_settings


@dataclass(frozen=True)
class RunConfig:
    """The complete, validated config of a run, both as typed settings and as a `DictConfig`. Both are immutable.

    Attributes:
        settings: the settings that the library declares, with their types and defaults.
        values: read-only. All keys, including the model's own and those that only NeMo or a user's code reads.
    """

    settings: RunSettings
    values: DictConfig

    @property
    def scoring(self) -> Scoring:
        return Scoring.of(self.values)

    def for_nemo(self) -> DictConfig:
        """Return a writable copy of the config, because NeMo edits the config that it is given."""
        cfg = copy.deepcopy(self.values)
        OmegaConf.set_readonly(cfg, None)
        return cfg


def resolve_config(given: DictConfig, stored: DictConfig | None = None) -> RunConfig:
    """Return a run's validated config, merged from the model's config, the user's and that of a resumed run.

    Neither argument is changed.

    Args:
        given: the user's config.
        stored: the config of a model that is not converted yet. By default, the model's config is read from the .nemo
            archive that `given` names.

    Raises:
        ConfigError: for a mistake in the config or in a file that it names.
    """
    cfg, has_archive = copy.deepcopy(given), stored is None
    if stored is None:
        stored = load_checkpoint_model_config(OmegaConf.select(cfg, KEY))
    cfg.model = override_model_config(stored, cfg.model)
    settings = resolve_in_place(cfg, has_archive)
    OmegaConf.set_readonly(cfg, True)
    return RunConfig(settings, cfg)


def resolve_in_place(cfg: DictConfig, has_archive: bool = True) -> RunSettings:
    """Complete and validate `cfg` in place, and return its typed settings.

    This applies the settings of a resumed run and resolves interpolations. It is for a script that has merged the
    model's config into `cfg` itself and goes on using `cfg`.
    """
    draft = draft_of_script(cfg)
    check_numbers(draft)
    if checkpoint_to_resume(cfg) is None:
        draft.choose(for_script(draft))
    resume(draft)
    lower_rate_to_hold(cfg.model.optim)
    resolve_interpolations(cfg)
    read_escapes(cfg, "model.rs.sampling_params.end_strings")
    for key in implied_list_settings(cfg.model.rs):
        if OmegaConf.select(cfg, key) is None:
            OmegaConf.update(cfg, key, True, force_add=True)
    return check_rs_config(cfg, has_archive)
