"""Parts of sections, as scripts give them to the trainer and the actor, read with the defaults of their types."""

import pytest
from omegaconf import OmegaConf

from nemo_aligner.algorithms.settings import LoopSettings, RSSettings


def test_a_view_has_the_defaults_of_its_type_and_follows_later_changes():
    cfg = OmegaConf.create({"max_epochs": 3, "max_steps": None, "gradient_clip_val": None})
    OmegaConf.set_struct(cfg, True)
    loop = LoopSettings.view(cfg)
    assert (loop.max_epochs, loop.max_steps, loop.gradient_clip_val, loop.report) == (3, -1, None, True)
    cfg.max_steps = 7
    assert loop.max_steps == 7


@pytest.mark.parametrize("values", [None, {}, {"selection": None}, {"selection": {"at_random": True}}])
def test_sections_within_have_their_defaults(values):
    assert RSSettings.view(values).selection.distinct is False


def test_what_has_no_default_or_is_no_setting_is_named():
    with pytest.raises(KeyError, match="max_epochs"):
        _ = LoopSettings.view({}).max_epochs
    with pytest.raises(AttributeError, match="max_step is no setting"):
        _ = LoopSettings.view({"max_step": 1}).max_step
