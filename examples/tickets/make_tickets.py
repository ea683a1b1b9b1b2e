"""Writes the made-up tickets of docs/guides/classification.md: tickets.csv with categories, and new.csv without."""

import csv
import random
from itertools import product
from pathlib import Path

PROBLEMS = {
    "billing": (
        "I was charged twice", "my invoice has the wrong amount", "the refund has not reached my card",
        "there is a fee that I do not know", "my payment was declined", "I paid more than the listed price",
    ),
    "login": (
        "I forgot my password", "my account is locked", "the sign-in code never arrives",
        "the link to reset my password has expired", "my user name is not accepted", "I cannot sign in",
    ),
    "shipping": (
        "my parcel has not arrived", "the tracking number does not work", "the courier went to the wrong address",
        "my delivery is a week late", "the package was left in the rain", "my order is stuck at the depot",
    ),
}  # fmt: skip
WORDINGS = (
    "Hello, {}.", "Please help: {}.", "Again, {}!", "It seems that {}.", "What can I do if {}?", "Sorry, but {}.",
    "Since Monday, {}.", "I am writing because {}.", "Good morning, {}.", "Can you check why {}?",
)  # fmt: skip
NEW = ("Why was my card charged again?", "My password stopped working.", "Where is my parcel?")


def write(name: str, rows: list[tuple[str, ...]]) -> None:
    with open(Path(__file__).with_name(name), "w", newline="", encoding="utf-8") as file:
        csv.writer(file, lineterminator="\n").writerows(rows)


if __name__ == "__main__":
    tickets = [
        (wording.format(problem), category)
        for category, problems in PROBLEMS.items()
        for problem, wording in product(problems, WORDINGS)
    ]
    random.Random(0).shuffle(tickets)
    write("tickets.csv", [("text", "category"), *tickets])
    write("new.csv", [(text,) for text in ("text", *NEW)])
