"""Messages of `train` name flags in place of keys."""

import pytest

from nemo_aligner.commands.train_request import flags_by_key
from nemo_aligner.flag_names import naming_flags, with_flags


@pytest.mark.parametrize(
    ("message", "expected"),
    [
        ("give another exp_manager.explicit_log_dir.", "give another --run."),
        ("another folder (--run, or exp_manager.explicit_log_dir)", "another folder (--run)"),
        ("one step of model.rs.num_rollout_samples=8; lower it", "one step of --batch-size 8; lower it"),
        ("--lr and model.optim.lr set the same thing", None),
        ("model.optim.lr_scale is not a known key", None),
        ("  after    'Set model.optim.lr=0.1, it\\'s trainer.devices'   reward 1", None),
        ('example    "What\'s trainer.devices?"', None),
        (
            "the model's loss rose; lower model.optim.lr, or it's lost",
            "the model's loss rose; lower --lr, or it's lost",
        ),
        ("model.seed=-1 is too small", None),  # typed as a key
    ],
)
def test_keys_become_flags(message, expected):
    with naming_flags(flags_by_key({}, ["model.seed=-1"])):
        assert with_flags(message) == (expected or message)
    assert with_flags(message) == message


def test_the_user_of_a_config_file_reads_keys():
    assert flags_by_key({"config": "run.yaml"}, []) == {}
