"""`load_reward`: any reward of the commands, as a function for a script's own loop."""

import contextlib
import os
import re
import tempfile
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, Literal, cast

import typer

from nemo_aligner.commands import main
from nemo_aligner.commands.api.inputs import Inputs, inputs_beside
from nemo_aligner.commands.api.keywords import keywords_of
from nemo_aligner.commands.api.wording import for_python
from nemo_aligner.commands.resolver.offline_request import rewards_of
from nemo_aligner.commands.resolver.reward_flags import check_environment_weight
from nemo_aligner.configuration.flags import Flags
from nemo_aligner.data.labels import LabelSet
from nemo_aligner.environments.pool import having_tools
from nemo_aligner.errors import ConfigError
from nemo_aligner.offline.loaded_reward import LoadedReward
from nemo_aligner.offline.scorer import running_rewards
from nemo_aligner.offline.settings import Rewards
from nemo_aligner.rewards.environments.state import ENVIRONMENT_REWARD
from nemo_aligner.rewards.functions.reasoning_view import Sees


def load_reward(
    reward: Any = None,
    *,
    kwargs: Mapping[str, Any] | Sequence[Mapping[str, Any]] | None = None,
    weight: float | Sequence[float] | None = None,
    labels: Any = None,
    environment: type | str | None = None,
    environment_weight: float | None = None,
    reward_sees: str | Sequence[str] | None = None,
    completions: Literal["text", "messages"] | None = None,
    timeout: float | None = None,
    reward_workers: int | None = None,
    unscored: float | None = None,
) -> LoadedReward:
    """Start a reward's worker processes, and return a function that scores the rollouts of a policy's `sample`.

    The keywords that are not listed here are those of `nemo_aligner.score`.

    Args:
        reward: whatever `--reward` takes, a function, or a list of these. A function runs as a copy in another process.
        environment: the class with which the rollouts are sampled, if its `get_reward` is to count.
        unscored: the reward of a response that cannot be scored, such as 0.0 or NaN; None raises `RewardError`.

    Raises:
        ConfigError: if the reward cannot be loaded, or a keyword has a wrong value.
        TypeError: if a function cannot be copied.
    """
    if not reward and environment is None:
        raise TypeError('load_reward needs a reward, such as "math" or "rewards.py:function", or an environment')
    values = {
        "reward": reward or ENVIRONMENT_REWARD,
        "kwargs": kwargs,
        "weight": weight,
        "labels": labels,
        "environment_weight": environment_weight,
        "reward_sees": reward_sees,
        "completions": completions,
        "timeout": timeout,
        "reward_workers": reward_workers,
    }
    with contextlib.ExitStack() as resources:
        scratch = resources.enter_context(tempfile.TemporaryDirectory())  # a worker that restarts reads it again
        inputs = resources.enter_context(inputs_beside(Path(scratch, "reward"), "reward"))
        try:
            rewards = _settings({name: value for name, value in values.items() if value is not None}, inputs)
            check_environment_weight(environment_weight, environment is not None, rewards.targets)
            label_set = LabelSet.from_entries(rewards.labels) if rewards.labels else None
            with having_tools(environment) as tools:
                starting = running_rewards(
                    rewards, (), has_local_model=True, tools=tools, find_labels=lambda _: label_set
                )
                running = resources.enter_context(starting)
        except ConfigError as error:
            error.args = (for_python(str(error)),)
            raise
        return LoadedReward(
            running,
            resources.pop_all(),
            unscored=unscored,
            has_environment=environment is not None,
            reworded=_for_a_loop,
        )


def _for_a_loop(message: str) -> str:
    """Return a command's message for a script, whose columns are mapped when the policy reads its prompts."""
    return re.sub(r"columns='(\{[^']*\})'", r'load_policy(..., "++model.data.columns=\1")', for_python(message))


def _settings(values: Mapping[str, Any], inputs: Inputs) -> Rewards:
    """Return the reward settings that the command `score` would derive from these keywords."""
    keywords = keywords_of("score")
    arguments = [flag for name, value in inputs.as_names(values).items() for flag in keywords[name].arguments(value)]
    commands: Any = typer.main.get_command(main.app)
    try:
        parsed = commands.commands["score"].make_context("load_reward", [*arguments, os.devnull]).params
    except Exception as error:
        if not hasattr(error, "format_message"):  # Typer does not export the base class of its usage errors
            raise
        raise ConfigError(error.format_message()) from None
    rewards = rewards_of(Flags(given=frozenset(values), **{name: parsed[name] for name in values}))
    sources = dict(rewards.sources)
    for name, source in sources.items():
        if source.sees == "auto" and source.target in inputs.views:  # a new import would lose the attribute
            sources[name] = replace(source, sees=cast(Sees, inputs.views[source.target]))
    return replace(rewards, sources=sources)
