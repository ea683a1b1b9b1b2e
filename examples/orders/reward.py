"""The quickstart's reward. `order` is a column of the dataset."""

import json


def is_right(responses: list[str], order: list[dict]) -> list[float]:
    return [float(_parsed(response) == fields) for response, fields in zip(responses, order, strict=True)]


def _parsed(text: str) -> object:
    try:
        return json.loads(text)
    except ValueError:
        return None
