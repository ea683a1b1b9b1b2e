"""Builds SFT targets as versions up to 0.7.0 did, for resuming the runs that those versions began."""

import json

from nemo_aligner.data.nlp.chats import as_chat, is_valid_chat


def cut_target(value: object, column: str) -> object:
    """Return the SFT target that versions up to 0.7.0 made of a column's value.

    These versions took only the last message's text of anything that resembled a chat, and only the first entry of any
    other list.
    """
    if isinstance(value, (list, dict)) and column != "answer" and is_valid_chat(value):
        return as_chat(value)[-1]["content"]
    if isinstance(value, list) and value:
        value = value[0]
    if isinstance(value, (int, float)) and not isinstance(value, bool):
        return str(value)
    return json.dumps(value, ensure_ascii=False) if isinstance(value, dict) and column != "answers" else value
