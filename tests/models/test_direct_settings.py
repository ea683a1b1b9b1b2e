"""`respond`, `sample` and `learn` follow the settings of `load_policy`, or it says that they do not."""

import shutil

import pytest
import torch
from transformers import AutoModelForCausalLM, AutoTokenizer

from nemo_aligner import load_policy
from nemo_aligner.errors import ConfigError

LENGTHS = "model.rs.length_params"
TEMPLATE = (
    "{% for m in messages %}{{ m.role }}: {{ m.content | trim }}<|endoftext|>{% endfor %}"
    "{% if add_generation_prompt %}assistant:{% endif %}{{ mark if add_generation_prompt }}"
).replace("{{ m.role }}: ", "{{ m.role }}:{{ mark if m.role == 'assistant' }} ")


def lengths(policy, **options):
    return {len(rollout.response) for rollout in next(policy.sample(["the fox"], 16, **options))}


def test_the_lengths(tiny_nemo, log_lines):
    stops = {"end_strings": list("aeiou")}
    assert min(lengths(load_policy(tiny_nemo), max_length=12, **stops)) < 6
    policy = load_policy(tiny_nemo, f"{LENGTHS}.min_length=6", f"{LENGTHS}.max_length=9")
    assert lengths(policy, **stops) <= {6, 7, 8, 9} and max(lengths(policy)) == 9 and not log_lines
    assert max(lengths(policy, max_length=12)) == 12
    with pytest.raises(ConfigError, match="min_length=6 >= max_length=4"):
        lengths(policy, max_length=4)


def test_the_system_prompt_the_columns_and_the_templates_variables(tiny_hf, tmp_path):
    folder = shutil.copytree(tiny_hf, tmp_path / "model")
    (folder / "chat_template.jinja").write_text(TEMPLATE)
    settings = "system_prompt=brief", "columns={messages:ask}", "chat_template_kwargs={mark:OK}"
    policy = load_policy(folder, *(f"model.data.{each}" for each in settings))
    chat = [{"role": "system", "content": "brief"}, {"role": "user", "content": "the fox"}]
    tokenizer = AutoTokenizer.from_pretrained(folder)
    prompt = tokenizer.apply_chat_template(chat, add_generation_prompt=True, return_dict=False, mark="OK")
    for (rollout,) in policy.sample(["the fox", chat[1:], {"ask": "the fox"}], max_length=2):
        assert rollout.prompt.tokens.tolist() == prompt

    whole = [*chat, {"role": "assistant", "content": "a good answer\n"}]
    ids = torch.tensor([tokenizer.apply_chat_template(whole, return_dict=False, mark="OK")])
    labels = ids.masked_fill(torch.arange(ids.size(1)) < len(prompt), -100)
    expected = AutoModelForCausalLM.from_pretrained(folder)(ids, labels=labels).loss.item()
    assert policy.learn(["the fox"], ["a good answer\n"]) == pytest.approx(expected, rel=1e-5)


def test_a_setting_of_training_runs_gets_a_warning(tiny_nemo, log_lines):
    load_policy(tiny_nemo, "trainer.rs.gradient_clip_val=0.5", "model.rs.top_n_rollouts=2", "model.optim.lr=0.1")
    assert log_lines == [
        "load_policy: trainer.rs.gradient_clip_val has no effect on respond, sample or learn; give learn the argument "
        "max_norm",
        "load_policy: model.rs.top_n_rollouts has no effect on respond, sample or learn",
    ]


def test_other_settings_and_arguments_without_effect(tiny_nemo, log_lines):
    keys = "model.data.seq_length", "model.rs.selection.kl_penalty"
    load_policy(tiny_nemo, *(f"{key}=8" for key in keys)).respond(["the fox"], max_length=2, compute_logprob=True)
    assert [line.partition(" has no effect")[0].split()[-1] for line in log_lines] == [*keys, "compute_logprob"]
    with pytest.raises(ConfigError, match="loss_normalization: 'mean' is neither"):
        load_policy(tiny_nemo, "model.rs.loss_normalization=mean")


@pytest.mark.slow
def test_overrides_as_dictionaries(tiny_nemo, log_lines):
    policy = load_policy(tiny_nemo, "model={rs:{length_params:{max_length:5},sampling_params:{use_greedy:true}}}")
    assert max(lengths(policy)) <= 5 and not log_lines
    assert load_policy(tiny_nemo, f"~{LENGTHS}.min_length").respond(["the fox"], max_length=2)
