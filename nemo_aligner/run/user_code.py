"""The processes that run a training run's reward functions and tools. Imports neither torch nor NeMo."""

import contextlib
from itertools import product

from omegaconf import DictConfig

from nemo_aligner.environments.pool import EnvironmentPool, pool_of
from nemo_aligner.environments.settings import KEY, EnvironmentSettings
from nemo_aligner.errors import ConfigError
from nemo_aligner.log import log
from nemo_aligner.rewards.environment_state import ENVIRONMENT_REWARD
from nemo_aligner.rewards.function_process import FunctionProcess
from nemo_aligner.rewards.sources import RewardSource, reward_sources, with_environment_reward
from nemo_aligner.rewards.trial import Records, Tokenize, try_functions

# Of each file, for a user's function: a later prompt without a key that it needs stops the run when it is scored.
NUM_CHECKED_RECORDS = 1000


class UserCode(contextlib.ExitStack):
    """Starts each process on first use, and ends all of them when the context is left.

    Training continues with the processes in which the code was tried, so a slow import is paid once.
    """

    def __init__(self) -> None:
        super().__init__()
        self._functions: list[tuple[RewardSource, FunctionProcess]] = []
        self._tools: tuple[EnvironmentSettings, EnvironmentPool | None] | None = None
        self.callback(self.close_tools)

    def function(self, source: RewardSource) -> FunctionProcess:
        """The process of a reward function. Raises ConfigError if the function cannot be loaded."""
        process = next((process for known, process in self._functions if known == source), None)
        if process is None:
            process = self.enter_context(contextlib.closing(source.start()))
            self._functions.append((source, process))
        return process

    def tools(self, cfg: DictConfig) -> EnvironmentPool | None:
        """The pool of the configured tools, if there are any. Raises ConfigError if they cannot be loaded."""
        settings = EnvironmentSettings.of(cfg.model.rs.get("environment"), KEY)
        if self._tools is None or self._tools[0] != settings:  # a checkpoint may have changed them since the trial
            self.close_tools()
            self._tools = settings, pool_of(settings)
        return self._tools[1]

    def reward_sources(self, cfg: DictConfig) -> dict[str, RewardSource]:
        """The configured rewards, and the environment's own if none of them includes it."""
        sources, tools = reward_sources(cfg), self.tools(cfg)
        weight = EnvironmentSettings.of(cfg.model.rs.get("environment"), KEY).reward_weight
        return self.with_environment_reward(sources, tools, weight)

    def with_environment_reward(
        self, sources: dict[str, RewardSource], tools: EnvironmentPool | None, weight: float = 1.0
    ) -> dict[str, RewardSource]:
        """Add the environment's own reward, unless a function includes it. Raises ConfigError if there is no reward."""
        if any(source.target == ENVIRONMENT_REWARD for source in sources.values()):
            if tools is None or not tools.has_reward:
                raise ConfigError("there is no reward: give --reward, or an --environment with a get_reward method")
            return sources
        if tools is None or not sources or weight == 0:
            return sources
        functions = {each.target: self.function(each).signature for each in sources.values() if each.target}
        return with_environment_reward(sources, weight) if tools.needs_reward_added(functions) else sources

    def close_tools(self) -> None:
        """End the tools' processes; the pool's attributes stay readable."""
        pool = self._tools and self._tools[1]
        if pool is not None:
            pool.close()

    def try_out(
        self, cfg: DictConfig, records: Records, tokenize: Tokenize | None = None
    ) -> dict[str, FunctionProcess]:
        """Try the tools and reward functions on real prompts; returns the functions by their names in messages.

        Args:
            tokenize: without it, functions that depend on the tokenizer are not called yet.

        Raises:
            ConfigError: one line with the function, the place and the fix.
        """
        sources, tools = self.reward_sources(cfg).values(), self.tools(cfg)
        functions = {f"{each.key}.target={each.target!r}": self.function(each) for each in sources if each.target}
        if tools is not None:
            for _, record in records:
                tools.check(record)
            tools.prepare_for([function.signature for function in functions.values()])
        try_functions(functions, records, len(sources), tokenize, None if tools is None else tools.begun)
        return functions


def warn_of_hidden_keys(functions: dict[str, FunctionProcess], records: Records) -> None:
    """Warn once of each column that a reward function cannot see, because another argument has its name."""
    hidden: dict[tuple[str, str], str] = {}
    for (where, record), (name, function) in product(records, functions.items()):
        for key in function.signature.hidden_keys(record):
            hidden.setdefault((name, key), where)
    for (name, key), where in hidden.items():
        log.warning(
            f"{name}: the function does not see the prompts' key {key!r} ({where}), because the trainer or kwargs sets "
            "its argument of that name"
        )
