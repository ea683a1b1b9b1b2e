"""Decides which environment variable holds the API key for a server. Imports nothing large."""

import os
from urllib.parse import urlsplit

OPENAI_URL = "https://api.openai.com/v1"
OPENAI_KEY = "OPENAI_API_KEY"


def key_variable_for(url: str, named: str | None) -> str:
    """Return the variable that the user has `named`, or else OpenAI's if the server is the one that it is meant for.

    For any other server, the result is empty.
    """
    return named or (OPENAI_KEY if is_openais_server(url) else "")


def is_openais_server(url: str) -> bool:
    """Return whether the variables `OPENAI_*` are meant for a server: it is OpenAI, or the one in `OPENAI_BASE_URL`."""
    meant = (OPENAI_URL, os.environ.get("OPENAI_BASE_URL", "").strip())
    return urlsplit(url)[:2] in (urlsplit(each)[:2] for each in meant)
