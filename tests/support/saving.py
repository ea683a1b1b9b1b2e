"""Settings of a tiny run that saves checkpoints."""

OVERRIDES = [
    "model.encoder_seq_length=128", "model.rs.length_params.max_length=8",
    "exp_manager.checkpoint_callback_params.save_top_k=1",
]  # fmt: skip
