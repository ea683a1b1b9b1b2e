"""Finds how a model's chat template marks an answer, so that a whole chat under `text` can be split before it.

Imports torch and NeMo only for files that may have such chats.

A command looks for a model's template in about 200 rows of each file, and `evaluate` takes that of the first model that
fits. `score`, endpoints and `load_policy` know only well-known templates, such as ChatML and Llama's.
"""

from collections.abc import Iterator, Mapping, Sequence

from nemo_aligner.data.nlp.prompt_forms import AnswerMarks, split_at_marks
from nemo_aligner.data.nlp.prompt_records import RecordForm, with_prompt
from nemo_aligner.distributed.launch.quiet_terminal import show_only_notes
from nemo_aligner.errors import ConfigError
from nemo_aligner.run.label_search import read_records
from nemo_aligner.run.loading.options import ModelOptions

_NUM_ROWS = 200  # about so many rows of each file are read, spread over the file


def find_answer_marks(models: Mapping[str, ModelOptions], paths: Sequence[str], form: RecordForm) -> AnswerMarks | None:
    """Return the marks of the first model's chat template that split a raw-text prompt of these files.

    The result is None if no prompt still has an answer in the template of one of the models.
    """
    if not (models and (texts := [text for path in paths for text in _ending_in_a_token(path, form)])):
        return None
    import nemo_aligner.compat.quiet_imports  # noqa: F401  must come first

    # isort: split
    from nemo_aligner.data.chat.template import has_chat_template, template_of
    from nemo_aligner.models.nlp.gpt.hf_tokenizer import load_tokenizer
    from nemo_aligner.run.loading.pretrained_config import tokenizer_path

    show_only_notes()
    for model, options in models.items():
        path = tokenizer_path(model, options)
        try:
            tokenizer = load_tokenizer(path)
        except ConfigError:  # a GGUF file's tokenizer is known only after its conversion
            continue
        marks = template_of(tokenizer).answer_marks if has_chat_template(tokenizer) else None
        if marks and any(split_at_marks(text, marks) for text in texts):
            return marks
    return None


def _ending_in_a_token(path: str, form: RecordForm) -> Iterator[str]:
    """Yield those of a file's raw-text prompts that end as a control token does, such as `</s>` or `[|endofturn|]`."""
    file = form.open(path)
    rows = range(0, len(file), max(1, len(file) // _NUM_ROWS))
    texts = (record.get("text", "") for _, _, record in read_records(file, rows, form, with_prompt))
    return (text for text in texts if text.rstrip().endswith((">", "|]")))
