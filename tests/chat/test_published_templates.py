"""The invariant of SFT, against `apply_chat_template`, for every chat template that TRL installs.

What precedes a trained turn is what the template gives at inference, and the turn is what the template writes for it.
"""

import random
import re

import pytest

from nemo_aligner.chat.messages import assistant_message
from nemo_aligner.errors import ConfigError
from nemo_aligner.generation.targets import Targets
from nemo_aligner.generation.tool_chat import ToolChat
from nemo_aligner.log import warn_once
from nemo_aligner.models.nlp.gpt.direct_use import tokenized_prompts
from tests.support.sft import PUBLISHED, assistant, of_rendering, published_tokenizer, sft_rollouts, trained_turns, user
from tests.support.tiers import by_tier

pytestmark = pytest.mark.skipif(not PUBLISHED, reason="TRL is not installed")

# These take a message only as a list of typed parts, and drop a text.
NEED_PARTS = re.compile(r"idefics|llava_next|smolvlm(_training)?$")
# Families that we support must get no warning for a chat of texts.
SUPPORTED = re.compile(r"qwen|llama|gemma3?(_training)?$|phi|olmo|gptoss|smollm|nemotron|deepseek_r1|mistral_medium")
QUICK = ("qwen3", "qwen3_5_think", "llama3_1", "gptoss", "olmo3_think", "deepseek_r1_distill", "mistral", "glm4moe")
TESTED = [name for name in PUBLISHED if not NEED_PARTS.match(name)]
# CI leaves out other families, a template's later revisions, and TRL's variants of it for training.
SLOW = [name for name in TESTED if SUPPORTED.match(name) and not re.search(r"_training|_v\d", name)]
NAMES = by_tier(TESTED, quick=[name for name in QUICK if name in PUBLISHED], slow=SLOW)

WORDS = [
    "42",
    "\\boxed{7}",
    "é",
    "東京",
    "{{ x }}",
    "<b>",
    "a\n\nb",
    '"q"',
    "thought",
    "1 < 2",
    "\\n",
    "🙂",
    "mark7315",
]
PROPERTIES = {"city": {"type": "string", "description": "Where."}}
PARAMETERS = {"type": "object", "properties": PROPERTIES, "required": ["city"]}
TOOLS = [{"type": "function", "function": {"name": "look", "description": "Looks.", "parameters": PARAMETERS}}]
REASONING = re.compile(
    r"<think>((?!<think>).)*?</think>|</think>|\[THINK\].*?\[/THINK\]|<\|channel>thought.*?<channel\|>|"
    r"<\|channel\|>analysis.*?<\|end\|><\|start\|>assistant",
    re.DOTALL,
)


def apply(tokenizer, messages, add_generation_prompt, **more):
    render = tokenizer.tokenizer.apply_chat_template
    return render(messages, tokenize=False, add_generation_prompt=add_generation_prompt, **more)


def visible(text):
    return "".join(REASONING.sub("", text).split())


def check_invariant(tokenizer, rollout, messages, indices, **more):
    """`indices` are those of the trained messages."""
    stops = tokenizer.tokenizer.convert_ids_to_tokens(tokenizer.end_ids)
    stop = re.compile("|".join(map(re.escape, stops)))
    for index, (before, turn) in zip(indices, trained_turns(rollout, tokenizer), strict=True):
        context, whole = (
            apply(tokenizer, messages[:index], True, **more),
            apply(tokenizer, messages[: index + 1], False, **more),
        )
        assert before == context if index == indices[0] else visible(before) == visible(context)
        message, body = messages[index], stop.split(turn)[0]
        reasoning = message.get("reasoning_content", "").strip()
        assert turn.count(reasoning) > 0 and message["content"].strip() in turn
        written = stop.split(whole.removeprefix(context))[0]
        is_open = context.rstrip().endswith("<think>")
        if whole.startswith(context) and reasoning in written and (not is_open or "</think>" in written):
            assert body == written
        else:  # the template has no place for the reasoning, or does not continue the block of its own prompt
            content = message["content"].strip() or "look"
            assert body[body.rindex(content) :] == stop.split(whole[whole.rindex(content) :])[0]
            assert body.count("</think>") <= 1 and (not is_open or "</think>" in body)
        if index == indices[-1]:
            end = stop.search(whole, whole.rindex(message["content"].strip() or "look"))
            assert turn == body + (end[0] if end else "<|user|>")


def is_refused_for_a_reason(error):
    return re.search("turns reasoning off|template refuses|not a supported format", str(error))


@pytest.mark.parametrize("name", NAMES)
@pytest.mark.parametrize("reasoning", ["", "Six sevens."])
def test_every_way_in_gives_the_templates_tokens(name, reasoning, tmp_path, log_lines):
    tokenizer, question, text = published_tokenizer(name), "What is 6 * 7?", " It is 42.\n"
    apart = {"reasoning_content": reasoning} if reasoning else {}
    chat = [user(question), assistant(text, **apart)]
    table = {"question": question, "response": text, **apart}
    rows = [table, {"messages": chat}, {"messages": [chat[0], {**chat[1], "weight": 1}]}]
    rows.append({"prompt": chat[:1], "completion": chat[1:]})
    try:
        found = [sft_rollouts(tokenizer, tmp_path, [row], impl)[0] for row in rows for impl in ("rollouts", "jsonl")]
    except ConfigError as error:
        assert reasoning and re.search(r"0\.jsonl, line 1: .* turns reasoning off", str(error))
        assert apply(tokenizer, chat[:1], True).rstrip().endswith(("</think>", "<channel|>"))
        return
    (prompt,) = tokenized_prompts([question], tokenizer)
    found.append(Targets(tokenizer).of_answer(prompt, chat[1]))
    assert len({tuple(each.tokens.tolist()) for each in found}) == 1
    assert len(of_rendering(log_lines)) <= (0 if SUPPORTED.match(name) else 1)
    if not of_rendering(log_lines):
        check_invariant(tokenizer, found[0], chat, [1])
    if reasoning:  # as `policy.learn` takes it
        inline = assistant_message(f"<think>\n{reasoning}\n</think>\n\n{text.strip()}")
        ((_, turn),) = trained_turns(Targets(tokenizer).of_answer(prompt, inline), tokenizer)
        assert turn.count(reasoning) == turn.count("It is 42.") == 1 and turn.count("</think>") <= 1
        ((_, apart),) = trained_turns(found[0], tokenizer)
        assert not SUPPORTED.match(name) or "".join(turn.split()) == "".join(apart.split())


def random_chat(rng, has_reasoning, has_tools):
    def text():
        return rng.choice(["", " ", "\n"]) + " ".join(rng.choices(WORDS, k=rng.randint(1, 4))) + rng.choice(["", "\n"])

    def answer(content, **more):
        reasoning = {"reasoning_content": f"Hm {text().strip()} so."} if has_reasoning and rng.random() < 0.7 else {}
        return assistant(content, **reasoning, **more, weight=int(rng.random() < 0.8))

    messages = [{"role": "system", "content": "Be brief."}] if rng.random() < 0.3 else []
    for number in range(rng.randint(1, 3)):
        messages.append(user(text()))
        if has_tools and rng.random() < 0.6:
            call = {
                "id": f"call0000{number}",
                "type": "function",
                "function": {"name": "look", "arguments": {"city": "Oslo"}},
            }
            result = {"role": "tool", "content": text(), "name": "look", "tool_call_id": call["id"]}
            messages += [answer("", tool_calls=[call]), result]
        messages.append(answer(text()))
    messages[-1]["weight"] = 1
    return messages


@pytest.mark.parametrize("name", NAMES)
def test_random_conversations(name, tmp_path, log_lines):
    tokenizer, rng, num_checked = published_tokenizer(name), random.Random(name), 0
    shows_tools = "Looks." in apply(tokenizer, [user("?")], True, tools=TOOLS)
    for number in range(24):
        has_tools, kwargs = shows_tools and number % 3 == 2, rng.choice([{}, {"enable_thinking": number % 2 == 0}])
        messages = random_chat(rng, number % 2 == 0 and number > 4, has_tools)
        more = {**kwargs, **({"tools": TOOLS} if has_tools else {})}
        row = {"messages": messages, "chat_template_kwargs": kwargs, "tools": more.get("tools")}
        warn_once.cache_clear()
        log_lines.clear()
        try:
            (rollout,) = sft_rollouts(tokenizer, tmp_path, [row])
        except ConfigError as error:
            assert is_refused_for_a_reason(error) and "line 1" in str(error)
            continue
        if warnings := of_rendering(log_lines):
            assert not SUPPORTED.match(name) or re.search("no system role|reasoning is left out", warnings[0]), messages
            continue
        indices = [index for index, message in enumerate(messages) if message.get("weight")]
        check_invariant(tokenizer, rollout, messages, indices, **more)
        num_checked += 1
    assert num_checked >= (12 if SUPPORTED.match(name) else 0)


@pytest.mark.parametrize("name", NAMES)
def test_a_sampled_episode_has_the_same_tokens_between_its_turns(name, tmp_path):
    tokenizer = published_tokenizer(name)
    messages = [user("Hi"), assistant("Hello."), user("What is 6 + 7?"), assistant("It is 13.")]
    (first,) = sft_rollouts(tokenizer, tmp_path, [{"messages": messages[:2]}])
    (whole,) = sft_rollouts(tokenizer, tmp_path, [{"messages": messages}], assistant_turns="all")
    chat, sampled = ToolChat(tokenizer, messages[:1], []), first.response.tolist()
    between, replaces_end = chat.continuation(sampled, messages[2:3])
    assert replaces_end == name.startswith(("gptoss", "olmo3")) or name.endswith("_training")
    tokens = [*chat.opening, *sampled[: len(sampled) - replaces_end], *between]
    assert tokenizer.decode(tokens) == trained_turns(whole, tokenizer)[1][0]
