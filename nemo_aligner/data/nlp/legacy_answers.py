"""How versions up to 0.7.0 made a target of a row's answer, for the runs that these began."""

import json

from nemo_aligner.data.nlp.chats import as_chat, is_valid_chat


def cut_target(value: object, column: str) -> object:
    """Only the first entry of a list counted, and only the last text of anything that resembled a chat."""
    if isinstance(value, (list, dict)) and column != "answer" and is_valid_chat(value):
        return as_chat(value)[-1]["content"]
    if isinstance(value, list) and value:
        value = value[0]
    if isinstance(value, (int, float)) and not isinstance(value, bool):
        return str(value)
    return json.dumps(value, ensure_ascii=False) if isinstance(value, dict) and column != "answers" else value
