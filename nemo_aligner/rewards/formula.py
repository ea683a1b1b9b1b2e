"""The lines with which a command says what its reward is."""

from collections.abc import Iterator, Mapping

from nemo_aligner.rewards.arguments import RewardFunction
from nemo_aligner.rewards.environment_state import ENVIRONMENT_REWARD
from nemo_aligner.rewards.names import GRADERS, short_name
from nemo_aligner.rewards.sources import RewardSource

_READ_ANSWERS = GRADERS.keys() - {"pattern"}  # they remove reasoning themselves
_INDENT = " " * 11
# Each view in words, and the value of the flag that changes it
_VIEWS = {
    "answer": ("the answer without reasoning", "full"),
    "full": ("the reasoning and the answer", "answer"),
    "as_sent": ("the text with any reasoning in it, as in the version that began this job", "answer"),
}


def reward_in_words(
    sources: Mapping[str, RewardSource], functions: Mapping[str, RewardFunction], has_environment_reward: bool
) -> Iterator[str]:
    """The weighted sum and what each function sees, with the flags that change them.

    Args:
        functions: of the sources that are not servers, under the same names.
        has_environment_reward: there is an environment with `get_reward`, whether it is among the sources or not.
    """
    if not sources:
        return
    yield f"reward     {' + '.join(map(_term, sources.values()))}"
    for name, function in functions.items():
        if function.is_environment_reward:
            continue
        if (title := _name(sources[name])) in _READ_ANSWERS:
            yield f"{_INDENT}{title} grades the answer, never the reasoning"
            continue
        if function.is_grader and "://" in title:
            yield f"{_INDENT}{title} gets reasoning and answer apart (`serve --reward-sees` sets what it sees)"
            continue
        seen, other = _VIEWS[function.view]
        also = "".join(f", and {argument}" for argument in function.reasoning_arguments)
        yield f"{_INDENT}{title} sees {seen}{also} (--reward-sees {other} changes that)"
        if function.in_words:
            yield f"{_INDENT}It {function.in_words}"
    is_added = any(source.target == ENVIRONMENT_REWARD for source in sources.values())
    if has_environment_reward and not is_added:
        yield f"{_INDENT}the environment's get_reward is not added (--environment-weight 1 adds it)"
    elif is_added and len(sources) > 1:
        yield f"{_INDENT}--environment-weight sets the weight of get_reward; 0 leaves it out"


def _term(source: RewardSource) -> str:
    return _name(source) if source.weight == 1 else f"{source.weight:g} x {_name(source)}"


def _name(source: RewardSource) -> str:
    if source.target:
        return short_name(source.target)
    assert source.remote_rm is not None
    return "the server at {ip}:{port}".format(**source.remote_rm.reward_model)
