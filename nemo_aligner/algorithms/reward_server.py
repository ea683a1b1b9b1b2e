"""The server of a reward model, as existing scripts import it."""

from nemo_aligner.rewards.reward_models.server import ENDPOINT_BIND_ADDRESS, RewardModelServer  # noqa: F401
from nemo_aligner.servers.endpoint import MAX_BATCH  # noqa: F401
