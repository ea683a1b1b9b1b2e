"""Writes synthetic openings of film reviews to this folder, for docs/guides/reward_model.md."""

import itertools
import json
from pathlib import Path

LEADS = (
    "The",
    "Overall, the",
    "In the end, the",
    "To be honest, the",
    "For me, the",
    "This time, the",
    "As usual, the",
)
SUBJECTS = (
    "film", "movie", "plot", "script", "acting", "cast", "ending", "sequel", "soundtrack", "dialogue", "story",
    "remake", "editing", "direction", "documentary", "comedy",
)  # fmt: skip
VERBS = ("is", "was", "feels", "seems")

if __name__ == "__main__":
    lines = [json.dumps({"text": " ".join(words)}) + "\n" for words in itertools.product(LEADS, SUBJECTS, VERBS)]
    Path(__file__).with_name("openings.jsonl").write_text("".join(lines))
