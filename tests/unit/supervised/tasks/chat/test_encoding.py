"""The tokens of a conversation that are trained on, under templates of several designs."""

import copy
import itertools
import json
from datetime import date

import pytest

from mlscale.core.data.chat.encoding import RecordEncoder
from mlscale.core.data.conversations import parse_record
from mlscale.core.errors import UserError

CALLS = (
    "{% for c in m.tool_calls %}{{ c.function.name }}{{ c.function.arguments|tojson }}{% endfor %}"
)
BODY = "{{ m.content }}" + CALLS
MARKED = (
    "{% if m.role == 'assistant' %}{% generation %}TURN{% endgeneration %}{% else %}TURN{% endif %}"
)


def make_template(turn=f"<ROLE>{BODY}<end>", prompt="<assistant>", last=""):
    loop = "{% for m in messages %}" + turn.replace("ROLE", "{{ m.role }}") + "{% endfor %}"
    return loop + "{% if add_generation_prompt %}" + prompt + "{% else %}" + last + "{% endif %}"


def make_chat(*contents):
    return [
        {"role": role, **(item if isinstance(item, dict) else {"content": item})}
        for role, item in zip(itertools.cycle(("user", "assistant")), contents, strict=False)
    ]


def make_call(arguments):
    return {"tool_calls": [{"function": {"name": "lookup", "arguments": arguments}}]}


@pytest.fixture(scope="module")
def tokenizer():
    from tokenizers import Tokenizer, decoders, models, pre_tokenizers
    from transformers import PreTrainedTokenizerFast

    alphabet = sorted(pre_tokenizers.ByteLevel.alphabet())
    backend = Tokenizer(models.BPE({char: index for index, char in enumerate(alphabet)}, []))
    backend.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    backend.decoder = decoders.ByteLevel()
    backend.add_special_tokens(["<user>", "<assistant>", "<tool>", "<end>"])
    return PreTrainedTokenizerFast(tokenizer_object=backend, eos_token="</s>")


def encode(tokenizer, template, messages):
    """Return the text of each run of targets, and the findings."""
    tokenizer.chat_template = template
    encoder = RecordEncoder(tokenizer, date(2020, 2, 3))
    (encoded,) = encoder.encode([parse_record({"messages": messages})])
    runs = itertools.groupby(zip(*encoded, strict=True), lambda pair: pair[1])
    texts = [tokenizer.decode([int(k) for k, _ in run]) for is_target, run in runs if is_target]
    return texts, " ".join(encoder.findings)


@pytest.mark.parametrize(
    ("template", "first", "last"),
    [
        (make_template(), "{}<end>", "{}<end>"),
        (make_template(last="</s>"), "{}<end>", "{}<end></s>"),
        (make_template(last="<assistant>"), "{}<end>", "{}<end>"),
        (make_template(prompt=""), "{}<end>", "{}<end>"),
        (make_template(prompt="<assistant><think>"), "{}<end>", "{}<end>"),
        (make_template(f"<ROLE></think>{BODY}<end>", "<assistant><think>"), "{}<end>", "{}<end>"),
        (make_template(f"<ROLE>{BODY}"), "{}<user>", "{}<user>"),
        (make_template(f"ROLE: {BODY}\n\n", "assistant:"), " {}\n", " {}\n</s>"),
        (
            make_template("<ROLE>" + BODY + "{{ '</s>' if loop.last else '<end>' }}"),
            "{}<end>",
            "{}</s>",
        ),
        (make_template("<ROLE>{{ m.content[0].text }}<end>"), "{}<end>", "{}<end>"),
        (make_template("<ROLE>{{ m.content }}{{ '!' if m.content == 'ask' }}<end>"), None, None),
        (make_template(MARKED.replace("TURN", f"<ROLE>{BODY}<end>")), *["<assistant>{}<end>"] * 2),
        (make_template("{% generation %}" + BODY + "{% endgeneration %}"), None, None),
    ],
    ids=itertools.count(),
)
def test_encoder_trains_on_answers_and_end_tokens_or_raises(tokenizer, template, first, last):
    if first is None:
        with pytest.raises(UserError, match=r"cannot locate.*'ask'"):
            encode(tokenizer, template, make_chat("ask", "yes"))
        return
    texts = [f"distinctive message {number}" for number in range(4)]
    expected = [first.format(texts[1]), last.format(texts[3])]
    assert encode(tokenizer, template, make_chat(*texts))[0] == expected
    for text in ("assistant", "é 日本", "a<end><user>b<end><assistant>c"):
        chat = make_chat(text, text, text, {"content": text, "weight": 0}, text, text)
        assert encode(tokenizer, template, chat)[0] == [first.format(text), last.format(text)]


def test_encoder_trains_on_rewritten_turns_as_rendered_and_reports_them(tokenizer):
    turn = "<ROLE>{{ m.content if loop.last else m.content.split('</think>')[-1] }}<end>"
    chat = make_chat("a", "<think>x</think>b", "c", "<think>y</think>d")
    texts, findings = encode(tokenizer, make_template(turn, "<assistant><think>"), chat)
    assert texts == ["b<end>", "y</think>d<end>"]
    assert "as rendered" in findings
    assert encode(tokenizer, make_template(), chat)[1] == ""


def test_encoder_supports_templates_that_test_the_edges_of_a_content(tokenizer):
    turn = "{{ '!' if m.content.startswith('<r>') }}<ROLE>{{ m.content }}<end>"
    chat = make_chat("a", "yes", "<r>some result</r>", "no way")
    assert encode(tokenizer, make_template(turn), chat)[0] == ["yes<end>", "no way<end>"]


@pytest.mark.parametrize(
    "template", [make_template(), make_template().replace("|tojson", "")], ids=["object", "text"]
)
@pytest.mark.parametrize("store", [dict, json.dumps])
def test_encoder_renders_tool_arguments_as_json_once(tokenizer, template, store):
    result = {"role": "tool", "content": {"degrees": 12}}
    parts = [{"type": "text", "text": text} for text in ("It is ", "12.")]
    chat = make_chat("a", make_call(store({"city": "<end>", "day": None})), result, parts)
    expected = ['lookup{"city": "<end>", "day": null}<end>', "It is 12.<end>"]
    assert encode(tokenizer, template, chat) == (expected, "")


def test_encoder_reports_dropped_content_and_trains_on_no_emptied_turn(tokenizer):
    template = make_template("{% if m.role != 'tool' %}<ROLE>{{ m.content }}<end>{% endif %}")
    answer = {"content": "b", "reasoning_content": "why"}
    chat = make_chat("a", make_call({}), {"role": "tool", "content": "12"}, answer)
    texts, findings = encode(tokenizer, template, chat)
    assert texts == ["b<end>"]
    assert all(part in findings for part in ("tool calls", "tool messages", "reasoning", "empty"))


@pytest.mark.parametrize(
    ("answer", "message"),
    [
        ({"content": "b", "weight": 0.5}, "0.5"),
        ({"content": "b", "train": "false"}, '"train"'),
        ({"role": "function_call", "content": "lookup(1)"}, r"lookup\(1\)"),
        ({"role": "function_call", "content": '{"name": "f", "parameters": {}}'}, "parameters"),
        (make_call("{broken"), "not valid JSON"),
        ({"tool_calls": ["lookup"]}, "tool_calls"),
        ([{"type": "image_url", "image_url": "a.png"}], "image_url"),
    ],
)
def test_encoder_rejects_unsupported_messages(tokenizer, answer, message):
    with pytest.raises(UserError, match=message):
        encode(tokenizer, make_template(), make_chat("a", answer))


@pytest.mark.parametrize(
    "request_text",
    [
        "{{ rules if m == users[-1] }}{{ m.content }}",
        "{{ m.content }}{{ rules if m == users[-1] }}",
        "{{ m.content }}{{ rules if m == users[0] }}",
        "{{ rules }}{{ m.content }}",
        "{{ rules if loop.last }}{{ m.content }}",
    ],
    ids=["before last", "after last", "after first", "in each", "in an unanswered turn"],
)
def test_encoder_supports_templates_that_move_the_system_prompt(tokenizer, request_text):
    template = (
        "{% set rules = messages[0].content if messages[0].role == 'system' else '' %}"
        "{% set users = messages|selectattr('role', 'eq', 'user')|list %}"
        "{% for m in messages if m.role != 'system' %}{% if m.role == 'user' %}"
        f"[INST]{request_text}[/INST]"
        "{% else %}{{ m.content }}</s>{% endif %}{% endfor %}"
    )
    system = {"role": "system", "content": "rules"}
    for questions in (["a", "b", "c"], ["go on"] * 3, ["a", "go on", "go on"]):
        chat = [system, *make_chat(questions[0], "one", questions[1], "two", questions[2])]
        for length in (5, 6):
            assert encode(tokenizer, template, chat[:length])[0] == ["one</s>", "two</s>"]


def make_marked_template(before, inside):
    marked = before + "{% generation %}" + inside + "<end>{% endgeneration %}"
    other = "{{ m.content }}<end>"
    return make_template(
        "<ROLE>{% if m.role == 'assistant' %}" + marked + "{% else %}" + other + "{% endif %}"
    )


@pytest.mark.parametrize("answer", ["a distinctive answer", "yes", "<b>yes</b>", "<yes>", "?!"])
@pytest.mark.parametrize(
    ("before", "inside"),
    [("{{ m.content }}", ""), ("{{ m.content[:-1] }}", "{{ m.content[-1:] }}")],
)
def test_encoder_rejects_markers_that_omit_content(tokenizer, answer, before, inside):
    with pytest.raises(UserError, match="generation markers omit"):
        encode(tokenizer, make_marked_template(before, inside), make_chat("a", answer))


@pytest.mark.parametrize(
    ("prefix", "expected"), [("<think>", "x</think>b<end>"), ("<think>x</think>", "b<end>")]
)
def test_encoder_accepts_markers_that_start_after_a_reasoning_tag(tokenizer, prefix, expected):
    template = make_marked_template(prefix, "{{ m.content.removeprefix('" + prefix + "') }}")
    texts, findings = encode(tokenizer, template, make_chat("a", "<think>x</think>b"))
    assert texts == [expected]
    assert ("omit the reasoning" in findings) == ("x" in prefix)


@pytest.mark.parametrize("flags", [{"train": False}, {"weight": 0, "train": True}])
def test_encoder_skips_turns_with_train_false(tokenizer, flags):
    chat = make_chat("a", {"content": "b", **flags}, "c", {"content": "d", "train": True})
    texts, findings = encode(tokenizer, make_template(), chat)
    assert texts == ["d<end>"]
    assert findings == 'turns with "weight": 0 or "train": false are not trained on'


@pytest.mark.parametrize("flag", [{"train": False}, {"weight": 0}])
@pytest.mark.parametrize(
    ("template", "expected"),
    [
        (make_template(), ["é", "b", "<end>"]),
        (make_template("<ROLE>{{ m.content|trim }}<end>"), ["é", "b", "<end>"]),
        (make_template("<ROLE>" + MARKED.replace("TURN", BODY + "<end>")), ["é", "b", "<end>"]),
        (make_template("<ROLE>{{ m.content|replace('x', 'xx') }}<end>"), []),
        (None, []),
    ],
)
def test_encoder_skips_excluded_content_parts(tokenizer, template, expected, flag):
    parts = [
        {"text": text, **({} if text in "é b" else flag)} for text in (" x", "é ", "x", "b", "x")
    ]
    texts, findings = encode(tokenizer, template, make_chat("a", parts))
    assert texts == expected
    assert ("not trained on at all" in findings) == (not expected)
    resumed = RecordEncoder(tokenizer, date(2020, 2, 3), excludes_parts=False)
    records = [parse_record({"messages": make_chat("a", item)}) for item in (parts, " xé xbx")]
    with_parts, plain = resumed.encode(records)
    assert with_parts.is_target.tolist() == plain.is_target.tolist()


CALL = {"name": "lookup", "arguments": {"city": "</think>"}}


@pytest.mark.parametrize(
    ("value", "text", "num_calls"),
    [
        (json.dumps(CALL), "", 1),
        (CALL, "", 1),
        (json.dumps([CALL] * 2), "", 2),
        (f"<think>why</think>\n{json.dumps(CALL)}", "<think>why</think>", 1),
        ("Wait." + f"\n<tool_call>\n{json.dumps(CALL)}\n</tool_call>" * 2, "Wait.", 2),
    ],
    ids=["text", "object", "parallel", "reasoning", "tags"],
)
def test_sharegpt_tool_roles_equal_openai_messages(value, text, num_calls):
    turns = [("human", "a"), ("function_call", value), *[("observation", "12")] * num_calls]
    sharegpt = [{"from": role, "value": content} for role, content in turns]
    record = parse_record({"messages": sharegpt, "tools": '[{"name": "lookup"}]'})
    call_ids = ["call00001", "call00002"][:num_calls]
    function = CALL | {"arguments": json.dumps(CALL["arguments"])}
    calls = [{"id": call_id, "type": "function", "function": function} for call_id in call_ids]
    assert record.messages == [
        *make_chat("a", {"content": text, "tool_calls": calls}),
        *({"role": "tool", "content": "12", "name": "lookup", "tool_call_id": k} for k in call_ids),
    ]
    assert record.tools == [{"type": "function", "function": {"name": "lookup"}}]


def test_sharegpt_observations_answer_consecutive_calls_in_order():
    calls = [{"from": "function_call", "value": json.dumps({"name": name})} for name in "fg"]
    record = parse_record({"messages": [*calls, *[{"from": "observation", "value": "1"}] * 2]})
    assert [message["name"] for message in record.messages[2:]] == ["f", "g"]


def test_encoder_finds_an_answer_after_a_result_that_ends_with_its_call_id(tokenizer):
    template = (
        "{% for m in messages %}{% if m.role == 'user' %}[INST]{{ m.content }}[/INST]"
        "{% elif m.role == 'tool' %}[RESULT]{{ m.content }}, {{ m.tool_call_id }}[/RESULT]"
        "{% else %}" + BODY + "</s>{% endif %}{% endfor %}"
    )
    turns = {"human": "a", "function_call": '{"name": "lookup"}', "observation": "1", "gpt": "b"}
    chat = [{"from": role, "value": content} for role, content in turns.items()]
    assert encode(tokenizer, template, chat) == (["lookup{}</s>", "b</s>"], "")


def test_encoder_renders_the_given_date(tokenizer):
    tokenizer.chat_template = "\n{{ strftime_now('%d %b %Y') }}" + make_template()
    record = parse_record({"messages": make_chat("a", "b")})
    text, _ = RecordEncoder(tokenizer, date(2020, 2, 3)).render(record)
    assert text == "\n03 Feb 2020<user>a<end><assistant>b<end>"


def test_encoder_reads_a_function_call_as_a_tool_call(tokenizer):
    chat = make_chat("a", {"content": "", "function_call": {"name": "lookup", "arguments": "{}"}})
    assert encode(tokenizer, make_template(), chat) == (["lookup{}<end>"], "")


def test_encoder_excludes_header_tokens_that_absorb_whitespace(tokenizer):
    from tokenizers import AddedToken

    tokenizer = copy.deepcopy(tokenizer)
    tokenizer.add_tokens(
        [AddedToken(f"<|{role}|>", lstrip=True, rstrip=True) for role in ("user", "assistant")],
        True,
    )
    template = make_template(f"<|ROLE|>{BODY}<end> ", "<|assistant|>")
    assert encode(tokenizer, template, make_chat("a", " b", "c"))[0] == ["b<end>"]


def test_encoder_supports_tokenizers_without_offsets():
    from transformers import ByT5Tokenizer

    assert encode(ByT5Tokenizer(), make_template(), make_chat(*"abcd"))[0] == ["b<end>", "d<end>"]
