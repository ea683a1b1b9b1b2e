"""The set-up of a training script, as existing scripts import it."""

from nemo_aligner.run.setup import (  # noqa: F401
    CustomLoggerWrapper,
    FakeCheckpointCallback,
    FakeScheduler,
    add_custom_checkpoint_callback,
    disable_data_callbacks,
    extract_optimizer_scheduler_from_ptl_model,
    init_distributed,
    init_peft,
    init_using_ptl,
    resolve_and_create_trainer,
    retrieve_custom_trainer_state_dict,
    temp_pop_from_config,
)
