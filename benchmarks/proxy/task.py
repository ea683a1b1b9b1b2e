"""Multi-step problems: apply two to six operations to a number. An operation is a fixed permutation of 100 numbers.

    prompt      17 f g h _ _ _ =
    solution    f 52 g 3 h 88 # 88 END
    shortcut    f 52 # 88 END

The model cannot compute a shortcut, so it guesses, and one guess in a hundred is right.
"""

import torch
from torch import Tensor

NUM_VALUES, NUM_OPERATIONS, FEWEST_STEPS, MOST_STEPS = 100, 12, 2, 6
BLANK, EQUALS, ANSWER, END = range(NUM_VALUES + NUM_OPERATIONS, NUM_VALUES + NUM_OPERATIONS + 4)
VOCABULARY = END + 1
PROMPT_LENGTH, MAX_RESPONSE = MOST_STEPS + 2, 2 * MOST_STEPS + 3

_TABLES = torch.rand(NUM_OPERATIONS, NUM_VALUES, generator=torch.Generator().manual_seed(0)).argsort(1)
# Some operations are rare in pretraining, so that fine-tuning has facts to discover and not only answers to sharpen.
_FREQUENCIES = 1 / torch.arange(1.0, NUM_OPERATIONS + 1)
_SHORTCUT_RATE = 0.15


def problems(number: int, generator: torch.Generator, slips: float | None = None) -> tuple[Tensor, Tensor, Tensor]:
    """Prompts [number, PROMPT_LENGTH], answers [number], and solutions [number, MAX_RESPONSE] padded with END.

    Args:
        slips: gives pretraining data, with shortcuts, and in which this share of the steps has a random result.
    """
    is_pretraining = slips is not None
    frequencies = _FREQUENCIES if is_pretraining else torch.ones(NUM_OPERATIONS)
    operations = torch.multinomial(frequencies.expand(number, -1), MOST_STEPS, replacement=True, generator=generator)
    num_steps = torch.randint(FEWEST_STEPS, MOST_STEPS + 1, (number,), generator=generator)
    start = value = torch.randint(NUM_VALUES, (number,), generator=generator)
    solutions = torch.full((number, MAX_RESPONSE), END)
    for step in range(MOST_STEPS):
        slipped = torch.rand(number, generator=generator) < (slips or 0.0)
        guess = torch.randint(NUM_VALUES, (number,), generator=generator)
        value = torch.where(step < num_steps, torch.where(slipped, guess, _TABLES[operations[:, step], value]), value)
        solutions[:, 2 * step], solutions[:, 2 * step + 1] = NUM_VALUES + operations[:, step], value

    takes_shortcut = is_pretraining & (torch.rand(number, generator=generator) < _SHORTCUT_RATE)
    shortened = (torch.rand(number, generator=generator) * num_steps).long()
    end, rows = 2 * torch.where(takes_shortcut, shortened, num_steps), torch.arange(number)
    solutions[torch.arange(MAX_RESPONSE) >= end[:, None]] = END
    solutions[rows, end], solutions[rows, end + 1] = ANSWER, value

    named = torch.where(torch.arange(MOST_STEPS) < num_steps[:, None], NUM_VALUES + operations, BLANK)
    return torch.cat([start[:, None], named, torch.full((number, 1), EQUALS)], 1), value, solutions


def response_mask(responses: Tensor) -> Tensor:
    """bool [rows, MAX_RESPONSE]: the tokens up to and including the first END."""
    is_end = responses == END
    return is_end.cumsum(1) - is_end.long() == 0


def has_valid_steps(prompts: Tensor, responses: Tensor) -> Tensor:
    """bool [rows]: whether a response writes out every step with its true result. A lucky guess does not."""
    value, is_valid = prompts[:, 0], torch.ones(len(prompts), dtype=torch.bool)
    for step in range(MOST_STEPS):
        operation = prompts[:, 1 + step]
        value = _TABLES[(operation - NUM_VALUES).clamp(max=NUM_OPERATIONS - 1), value]
        is_written = (responses[:, 2 * step] == operation) & (responses[:, 2 * step + 1] == value)
        is_valid &= is_written | (operation == BLANK)
    return is_valid


def is_correct(responses: Tensor, answers: Tensor) -> Tensor:
    """bool [rows]: whether a response ends with `# answer END`, however it got there."""
    last = (response_mask(responses).sum(1) - 1).clamp(min=2)
    ending = responses.gather(1, last[:, None] + torch.arange(-2, 1))
    return (ending[:, 0] == ANSWER) & (ending[:, 1] == answers) & (ending[:, 2] == END)
