"""The server of a reward model, as existing scripts import it."""

from nemo_aligner.rewards.reward_models.server import ENDPOINT_BIND_ADDRESS, MAX_BATCH, RewardModelServer  # noqa: F401
from nemo_aligner.servers.value_rules import MODEL_KEYS  # noqa: F401
