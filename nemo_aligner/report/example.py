"""One training example as the model gets it, with the tokens that the loss covers."""

from collections.abc import Sequence
from dataclasses import asdict, dataclass
from pathlib import Path

from nemo_aligner.stored_files import read_record, write_record

_FILE = "example.json"
_WIDTH = 69  # characters, so that a line with its label has 80


@dataclass(frozen=True)
class Example:
    """
    Attributes:
        pieces: consecutive texts with their special tokens, each with whether the loss covers it. The first is the
            prompt; it is the only one as long as there is no response.
        num_in_prompt, num_in_loss: tokens.
    """

    pieces: Sequence[tuple[str, bool]]
    num_in_prompt: int
    num_in_loss: int

    @property
    def prompt(self) -> str:
        return self.pieces[0][0]

    @property
    def in_loss(self) -> list[str]:
        """A text for each turn that is trained on."""
        return [text for text, is_in_loss in self.pieces if is_in_loss]

    def lines(self, with_prompt: bool = True) -> list[str]:
        """For the terminal: up to three for the prompt, and two for the loss."""
        lines = _labelled("model sees", self.prompt, f"{self.num_in_prompt:,} tokens") if with_prompt else []
        if turns := self.in_loss:
            count = f"{self.num_in_loss:,} tokens" + (f" in {len(turns)} turns" if len(turns) > 1 else "")
            lines += _labelled("loss on", " … ".join(turns), count, num_lines=2)
        return lines

    def save(self, folder: Path) -> None:
        folder.mkdir(parents=True, exist_ok=True)
        write_record(folder / _FILE, asdict(self))

    @classmethod
    def read(cls, folder: Path) -> "Example | None":
        """None for a run from before 0.7.0."""
        if not (saved := read_record(folder / _FILE)):
            return None
        return cls([tuple(piece) for piece in saved["pieces"]], saved["num_in_prompt"], saved["num_in_loss"])


def visible(text: str, kept: str = "") -> str:
    """With escapes for line breaks and other characters that a terminal would not show, except those in `kept`."""
    return "".join(each if each.isprintable() or each in kept else repr(each)[1:-1] for each in text)


def _labelled(label: str, text: str, count: str, num_lines: int = 3) -> list[str]:
    """The text's beginning in one line and its end in the others, which is where a prompt has its question."""
    suffix = f" ({count})"
    text, room = f"'{visible(text[:1000] + text[1000:][-1000:])}'", num_lines * _WIDTH - len(suffix)
    if len(text) > room:
        text = f"{text[: _WIDTH - 2]} …{text[_WIDTH - room :]}"
    lines = [text[start : start + _WIDTH] for start in range(0, len(text), _WIDTH)]
    if len(lines[-1] + suffix) > _WIDTH:
        lines.append(suffix.strip())
    else:
        lines[-1] += suffix
    return [f"{label if number == 0 else '':11}{line}" for number, line in enumerate(lines)]
