"""The errors for a grader's file that is not valid JSON."""

import pytest

from nemo_aligner.errors import ConfigError
from nemo_aligner.rewards.graders.openai.job_file import read_job


@pytest.mark.parametrize(
    ("text", "has_extra"),
    [("```json\n{}\n```", True), ('{\n  // the type\n  "type": 1}', True), ("{} # end", True), ('{"a": "#",}', False)],
)
def test_a_code_fence_or_comment_is_named_only_if_it_is_the_fault(tmp_path, text, has_extra):
    (path := tmp_path / "grader.json").write_text(text)
    with pytest.raises(ConfigError, match="is not valid JSON: ") as error:
        read_job(str(path))
    assert str(error.value).endswith("remove the code fence or comment there") == has_extra
