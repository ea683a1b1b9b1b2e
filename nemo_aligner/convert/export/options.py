"""The options of an export that `train` and `convert` share. Imports neither torch nor NeMo."""

from dataclasses import dataclass

from nemo_aligner.precision import Rounding


@dataclass(frozen=True)
class ExportOptions:
    """The keyword arguments that `nemo_to_hf.export` and `export_into_original` have in common.

    Attributes:
        all_stop_strings: transformers stops at all stop strings of the run; see `add_stop_strings`.
        rounding: how weights are rounded to bf16; None chooses as `export_rounding` does.
        with_prompt: the chat template adds the prompt of training; see `prompt_to_add`.
    """

    all_stop_strings: bool = False
    rounding: Rounding | None = None
    with_prompt: bool = False


PLAIN_EXPORT = ExportOptions()
