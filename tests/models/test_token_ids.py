"""The words of a text and its ids, through NeMo's wrapper of a tokenizer, are those of transformers."""

import pytest
from transformers import AddedToken, AutoTokenizer

from nemo_aligner.models.nlp.gpt.hf_tokenizer import load_tokenizer
from nemo_aligner.testing.tiny_models import save_tokenizer

STRIPPED = "the quick <extra_id_1>  brown <|im end|> fox<extra_id_1>"


@pytest.fixture(params=[True, False], ids=["special", "added"])
def stripping(request, tmp_path):
    """NeMo's wrapper of a tokenizer whose added tokens strip the blanks next to them, and that tokenizer itself."""
    own = AutoTokenizer.from_pretrained(save_tokenizer(tmp_path))
    right, both = AddedToken("<extra_id_1>", rstrip=True), AddedToken("<|im end|>", lstrip=True, rstrip=True)
    if request.param:
        own.add_special_tokens({"additional_special_tokens": [right, both]})
    else:
        own.add_tokens([right, both])
    own.save_pretrained(tmp_path)
    return load_tokenizer(tmp_path), own


def test_tokens_that_take_blanks_along_are_as_in_transformers(stripping):
    wrapper, own = stripping
    ids = wrapper.text_to_ids(STRIPPED)
    assert ids == own.encode(STRIPPED, add_special_tokens=False)
    assert ids.count(own.convert_tokens_to_ids("<extra_id_1>")) == 2
    assert wrapper.ids_to_text(ids) == own.decode(ids, skip_special_tokens=True)


def test_such_tokens_are_still_named_with_their_blanks(stripping):
    """If this fails, transformers names them without; delete compat/nemo/token_ids.py."""
    wrapper, _ = stripping
    assert None in wrapper.tokens_to_ids(wrapper.text_to_tokens(STRIPPED))


def test_special_tokens_are_asked_for_once_a_text(tmp_path, monkeypatch):
    wrapper = load_tokenizer(save_tokenizer(tmp_path))
    own, asked = wrapper.tokenizer, []
    special = own.all_special_tokens
    monkeypatch.setattr(type(own), "all_special_tokens", property(lambda self: asked.append(self) or special))
    ids = list(range(len(own)))
    assert wrapper.ids_to_text(ids) == own.decode(ids, skip_special_tokens=True)
    assert len(asked) == 1 and set(own.all_special_ids) < set(ids)
