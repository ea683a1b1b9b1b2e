# ruff: noqa: RUF001  the texts are of several scripts
"""Texts on which tokenizers are trained and compared."""

from pathlib import Path

TEXTS = [
    "The quick brown fox's 12 friends (aged 3, 45 and 6789) didn't jump: they'd SLEPT!\n\n\n  Twice...",
    "def f(x: int = 0) -> float:\n    if x >= 1_000:\n\t\treturn x ** 0.5  # sqrt\r\n    return {'a': [1, 2]}['a'][-1]",
    "Äpfel, naïve café, e\u0301 and \u00e9; ﬁne print², ½ of x₁",
    "Быстрая лиса — 2024 год. Γειά σου Κόσμε! שלום 123 مرحبا ١٢٣",
    "今天天气很好、我们去公园吧。東京は12月です。한국어 텍스트입니다。 สวัสดีครับ नमस्ते दुनिया",
    "emoji 👩‍👩‍👧 🎉🎉 \u200b zero\u00a0width \t tabs   spaces    ",
    "<think>17 * 23 = 391</think> <|im_start|>user\nhi<|im_end|> <s> </s>",
]
CORPUS = (Path(__file__).parents[2] / "DEVELOPING.md").read_text(encoding="utf-8").splitlines()
