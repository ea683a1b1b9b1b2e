"""The lines with which a command says what its reward is."""

from collections.abc import Callable, Iterator, Mapping

from nemo_aligner.rewards.arguments import RewardFunction
from nemo_aligner.rewards.environment_state import ENVIRONMENT_REWARD
from nemo_aligner.rewards.names import GRADERS, short_name
from nemo_aligner.rewards.sources import RewardSource
from nemo_aligner.terminal import INDENT

RewardLines = Callable[[bool], Iterator[str]]  # takes `may_reason`
_READ_ANSWERS = GRADERS.keys() - {"pattern"}  # they remove reasoning themselves
# Each view in words, and the value of the flag that changes it
_VIEWS = {
    "answer": ("the answer without reasoning", "full"),
    "full": ("the reasoning and the answer", "answer"),
    "as_sent": ("the text with any reasoning in it, as in the version that began this job", "answer"),
}


def reward_in_words(
    sources: Mapping[str, RewardSource],
    functions: Mapping[str, RewardFunction],
    has_environment_reward: bool,
    may_reason: bool,
) -> Iterator[str]:
    """The weighted sum and what each function sees, with the flags that change them.

    Args:
        functions: of the sources that are not servers, under the same names.
        has_environment_reward: there is an environment with `get_reward`, whether it is among the sources or not.
        may_reason: responses may have reasoning; otherwise every view of them is the same.
    """
    if not sources:
        return
    yield f"reward     {' + '.join(map(_term, sources.values()))}"
    for name, function in functions.items():
        title = _name(sources[name])
        if may_reason and not function.is_environment_reward:
            yield f"{INDENT}{title} {_view(title, function)}"
        if function.in_words:
            yield f"{INDENT}{title} {function.in_words}"
    is_added = any(source.target == ENVIRONMENT_REWARD for source in sources.values())
    if has_environment_reward and not is_added:
        yield f"{INDENT}the environment's get_reward is not added (--environment-weight 1 adds it)"
    elif is_added and len(sources) > 1:
        yield f"{INDENT}--environment-weight sets the weight of get_reward; 0 leaves it out"


def _view(title: str, function: RewardFunction) -> str:
    if title in _READ_ANSWERS:
        return "grades the answer, never the reasoning"
    if function.is_grader and "://" in title:
        return "gets reasoning and answer apart (`serve --reward-sees` sets what it sees)"
    seen, other = _VIEWS[function.view]
    also = "".join(f", and {argument}" for argument in function.reasoning_arguments)
    return f"sees {seen}{also} (--reward-sees {other} changes that)"


def _term(source: RewardSource) -> str:
    return _name(source) if source.weight == 1 else f"{source.weight:g} x {_name(source)}"


def _name(source: RewardSource) -> str:
    if source.target:
        return short_name(source.target)
    assert source.remote_rm is not None
    return "the server at {ip}:{port}".format(**source.remote_rm.reward_model)
