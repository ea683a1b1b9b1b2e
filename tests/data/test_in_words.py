"""The line that tells how a file was read."""

from nemo_aligner.data.nlp.in_words import prompts_in_words
from nemo_aligner.data.nlp.prompt_records import RecordForm


def test_a_system_message_is_mentioned(tmp_path):
    (path := tmp_path / "prompts.jsonl").write_text('{"messages": "Why?", "system": "Be brief."}')
    assert "such as 'Why?' after the system message 'Be brief.';" in prompts_in_words(str(path), RecordForm())


def test_the_first_prompt_keeps_its_whitespace(tmp_path):
    (path := tmp_path / "prompts.jsonl").write_text(r'{"text": " Q:  1\nA:"}')
    assert r"such as ' Q:  1\nA:'" in prompts_in_words(str(path), RecordForm())
