"""A run's config is resolved once, and nothing changes it afterwards."""

import copy

import pytest
from omegaconf import OmegaConf
from omegaconf.errors import ReadonlyConfigError

from nemo_aligner.configuration.config import resolve_config
from tests.support.working_config import config

pytestmark = pytest.mark.usefixtures("files")


def test_resolving_changes_no_argument_and_the_result_is_immutable():
    given = config()
    given.model.seed = "${model.rs.num_rollout_samples}"
    stored = OmegaConf.create(
        {"num_layers": 2, "target": "a.Class", "data": {"data_prefix": ["theirs"]}, "rs": {"a": 1}}
    )
    before = copy.deepcopy((given, stored))
    resolved = resolve_config(given, stored)
    assert [*map(OmegaConf.to_yaml, (given, stored))] == [*map(OmegaConf.to_yaml, before)]
    model = resolved.values.model
    assert (model.seed, resolved.settings.model.seed, model.num_layers) == (8, 8, 2)
    assert "a" not in model.rs and "train" in model.data.data_prefix
    with pytest.raises(ReadonlyConfigError):
        model.rs.length_params.max_length = 1
    with pytest.raises(AttributeError):
        resolved.settings.model.seed = 1


def test_nemo_edits_a_copy():
    resolved = resolve_config(config(), OmegaConf.create({"num_layers": 2}))
    resolved.for_nemo().model.optim.lr = 1.0
    assert resolved.values.model.optim.lr == resolved.for_nemo().model.optim.lr == 9e-7
