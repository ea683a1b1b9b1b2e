"""Writes the quickstart's synthetic orders to this folder. Validation has items and cities that training lacks."""

import json
import random
from pathlib import Path

ITEMS = [
    "lamps", "chairs", "tables", "mugs", "towels", "pillows", "kettles", "blankets", "candles", "mirrors", "plates",
    "baskets", "helmets", "ladders", "brushes", "notebooks", "batteries", "keyboards", "umbrellas", "backpacks",
    "curtains", "shelves", "hammers", "printers", "cables", "buckets", "tents", "clocks", "rugs", "vases", "monitors",
    "wrenches",
]  # fmt: skip
CITIES = [
    "Paris", "Madrid", "Berlin", "Oslo", "Lisbon", "Vienna", "Prague", "Dublin", "Rome", "Athens", "Cairo", "Tokyo",
    "Seoul", "Lima", "Toronto", "Boston", "Denver", "Sydney", "Mumbai", "Nairobi", "Warsaw", "Zurich", "Chicago",
    "Osaka", "Helsinki", "Seattle", "Munich", "Lagos", "Bangkok", "Glasgow", "Milan", "Austin",
]  # fmt: skip
MESSAGES = (
    "Please send {quantity} {item} to {city}.",
    "Our {city} office needs {quantity} {item}.",
    "Can you ship {quantity} {item} to our store in {city}?",
    "We are out of {item} in {city}. Send {quantity}.",
    "{city} ordered {quantity} {item} today.",
    "I want {quantity} {item}, delivered to {city}.",
)
# Without an example, a model this small answers in prose, and no response is correct.
EXAMPLE = (
    {"role": "system", "content": "Convert each order to JSON."},
    {"role": "user", "content": "Send 5 desks to Bern."},
    {"role": "assistant", "content": '{"item": "desks", "quantity": 5, "city": "Bern"}'},
)


def order(dice: random.Random, part: slice) -> dict:
    fields = {"item": dice.choice(ITEMS[part]), "quantity": dice.randint(2, 60), "city": dice.choice(CITIES[part])}
    return {
        "messages": [*EXAMPLE, {"role": "user", "content": dice.choice(MESSAGES).format(**fields)}],
        "order": fields,
    }


def main() -> None:
    dice = random.Random(0)
    for name, part, count in (("train", slice(24), 128), ("validation", slice(24, None), 64)):
        lines = [json.dumps(order(dice, part)) + "\n" for _ in range(count)]
        Path(__file__).with_name(f"{name}.jsonl").write_text("".join(lines))


if __name__ == "__main__":
    main()
