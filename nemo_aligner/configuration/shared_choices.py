"""The automatic settings that `megatron-rs train` and the Hydra script choose alike."""

from collections.abc import Iterator

from nemo_aligner.algorithms.progress import DROP_LAST
from nemo_aligner.common.precision import O2, PRECISION, ROUNDING, chosen_rounding
from nemo_aligner.configuration.draft import Choice, Draft
from nemo_aligner.data.nlp.data_files import paths_of
from nemo_aligner.data.nlp.prompt_records import RecordForm
from nemo_aligner.data.nlp.rollout_file import has_rewards
from nemo_aligner.optim.settings import rounding_obstacle


def for_sft(draft: Draft, paths: list[str]) -> Iterator[Choice]:
    """Yield what a run on the files of responses at `paths` trains on: every row, and without rewards every turn.

    A reward judges only the last response of a conversation, so it says nothing about the earlier ones.
    """
    yield Choice(DROP_LAST, False, "SFT trains on every row")
    form = RecordForm.of(draft.values.model.data)
    if not any(has_rewards(form.open(path), form) for path in paths):
        yield Choice("model.data.assistant_turns", "all", "no reward singles out the last response")


def for_rounding(draft: Draft) -> Choice:
    """Return how a new run rounds its weights to bf16: stochastically, unless its precision rules that out."""
    if obstacle := rounding_obstacle(draft[PRECISION], draft[O2]):
        return Choice(ROUNDING, "nearest", f"stochastic rounding needs {obstacle}")
    return Choice(ROUNDING, chosen_rounding(), "so that bf16 keeps small updates")


def for_script(draft: Draft) -> Iterator[Choice]:
    """Yield the automatic settings of a run that the Hydra script begins."""
    yield for_rounding(draft)
    if draft["model.data.data_impl"] == "rollouts":
        try:
            paths = paths_of(draft.values.model.data, "train")
        except ValueError:  # the check of the data reports it
            return
        yield from for_sft(draft, paths)
