"""The client of a reward server, as existing scripts import it."""

from nemo_aligner.rewards.reward_models.client import RemoteGPTRMClient, RMFutureResult, get_future_result  # noqa: F401
