"""The set-up of a training script, as existing scripts import it."""

from nemo_aligner.configuration.command_line import exit_on_config_error  # noqa: F401
from nemo_aligner.configuration.command_line import in_hydras_words as with_profile_as_override  # noqa: F401
from nemo_aligner.run.setup import (  # noqa: F401
    CustomLoggerWrapper,
    FakeCheckpointCallback,
    FakeScheduler,
    add_custom_checkpoint_callback,
    disable_data_callbacks,
    exit_on_reward_error,
    extract_optimizer_scheduler_from_ptl_model,
    init_distributed,
    init_peft,
    init_using_ptl,
    join_started_processes,
    resolve_and_create_trainer,
    retrieve_custom_trainer_state_dict,
    temp_pop_from_config,
)
