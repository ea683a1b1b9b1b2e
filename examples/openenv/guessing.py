"""An OpenEnv server's guessing game as an environment: `--environment examples/openenv/guessing.py:Guessing`.

Written for openenv-core 0.3.0. The server's `max_concurrent_envs` must be at least `model.rs.environment.num_at_once`.
"""

from openenv.core import GenericEnvClient


class Guessing:
    def __init__(self) -> None:
        self.client = GenericEnvClient(base_url="http://localhost:8000").sync()
        self.client.connect()

    def reset(self, **prompt: object) -> str:
        self.reward = 0.0
        return self.client.reset().observation["message"]

    def guess(self, number: int) -> str:
        """Guess the number."""
        result = self.client.step({"number": number})
        self.reward = max(self.reward, result.reward)
        return result.observation["message"]

    def get_reward(self) -> float:
        return self.reward
