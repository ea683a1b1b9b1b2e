"""A weather tool, calls of it, and their rewards."""

from tests.support.graded import graded

PARAMETERS = {"type": "object", "properties": {"city": {"type": "string"}, "days": {"type": "integer"}}}
TOOLS = [{"type": "function", "function": {"name": "weather", "description": "Rain?", "parameters": PARAMETERS}}]
OSLO, BERN = ({"name": "weather", "arguments": {"city": city, "days": 2}} for city in ("Oslo", "Bern"))


def call_rewards(responses, answer):
    return graded("json_values.ToolCalls", responses, {"answer": answer, "tools": TOOLS})
