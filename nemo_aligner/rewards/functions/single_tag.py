"""Keeps `"<think>" + completion` from doubling the tag.

A reward function that is given the opening tag gets it in a `str` subclass that prevents the doubling. The function
may add the tag even if its scores do not show that, as with a reward for the length of the reasoning.
"""

from nemo_aligner.rewards.texts import opening_tag_of, with_parsed_turns, with_reasoning
from nemo_aligner.rewards.trl import ChatText


class _TaggedText(ChatText):
    """A text that begins with `tag`, and drops it if it is appended to a text that ends with the same tag."""

    tag: str

    def __radd__(self, before: str) -> str:
        adds_tag = before.rstrip().endswith(self.tag.strip())
        return before + (self.removeprefix(self.tag) if adds_tag else str(self))


def with_single_tag(response: str) -> str:
    """Return a response's reasoning and answer as one text, including any `<think>` tag that the prompt wrote.

    If the prompt wrote that tag, the result is a `str` subclass for which `"<think>" + text` has the tag only once.
    """
    text, tag = with_reasoning(response), opening_tag_of(response)
    if not (tag and isinstance(text, ChatText)):
        return text
    messages = [{**each, "content": _tagged(each["content"], tag)} for each in text.messages]
    result = _tagged(text, tag)
    result.messages = messages
    return with_parsed_turns(result, text.parsed, text.call_parsing)


def _tagged(text: str, tag: str) -> _TaggedText:
    result = _TaggedText(text)
    result.tag = tag
    return result
