"""A working directory with prompts and rewards, and a mock of an OpenAI-compatible server."""

from tests.support.commands import cli
from tests.support.mock_endpoint import server

__all__ = ["cli", "server"]  # fixtures
