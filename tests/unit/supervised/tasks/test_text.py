"""Byte-level and word-level language modeling tasks and their models."""

import json
import math
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from torch import nn

from mlscale.core.data.source import DataSource
from mlscale.core.errors import UserError
from mlscale.core.inputs.decisions import reuse_decisions
from mlscale.core.runs.manifest import RunManifest
from mlscale.core.runs.migration.trained_copies import keep_trained_copies
from mlscale.supervised.tasks.evaluation import evaluate
from mlscale.supervised.tasks.registry import make_task
from mlscale.supervised.tasks.text import (
    BYTE_SEQ_LEN,
    WORD_SEQ_LEN,
    TokenBlocks,
    compute_bits_per_byte,
    compute_perplexity,
    make_token_blocks,
)
from mlscale.supervised.tasks.text_models import ByteGPT, ByteLSTM, TransformerBlock, WordLSTM

SOURCE = DataSource(name="", origin="folder x", version="", license="", sha256="", hashed="")


def make_blocks(*texts: bytes, positions: int) -> TokenBlocks:
    return TokenBlocks([np.frombuffer(text, np.uint8) for text in texts], positions)


def test_token_blocks_yield_shifted_inputs_and_targets() -> None:
    dataset = make_blocks(b"abc", b"defgh", positions=3)  # "h" would need a third block.
    assert len(dataset) == 2
    x, y = dataset.take(np.array([0, 1]))
    assert [bytes(row.tolist()) for row in x] == [b"abc", b"def"]
    assert [bytes(row.tolist()) for row in y] == [b"bcd", b"efg"]
    assert dataset.labels.tolist() == [0, 1]
    assert dataset.take(np.zeros((2, 5), np.int64))[0].shape == (2, 5, 3)


def test_token_blocks_predict_every_token_but_the_first_once() -> None:
    text = np.arange(31, dtype=np.int32) + 100_000
    _, y = TokenBlocks([text], 5).take(np.arange(6))
    assert y.flatten().tolist() == list(range(100_001, 100_031))
    assert len(TokenBlocks([text[:30]], 5)) == 5
    assert len(TokenBlocks([], 5)) == 0


def test_token_block_labels_skip_empty_texts() -> None:
    assert make_blocks(b"", b"abcd", b"", b"efgh", positions=2).labels.tolist() == [1, 1, 3]


def test_make_token_blocks_rejects_text_shorter_than_one_block() -> None:
    texts = [np.arange(2), np.arange(1)]
    text = "test text is too short: it has 3 words, but one block needs 4$"
    with pytest.raises(UserError, match=text) as raised:
        make_token_blocks(texts, 3, split="test", unit="words", source=SOURCE)
    assert raised.value.hint == "the text was read from the folder x"
    assert len(make_token_blocks(texts, 2, split="test", unit="words", source=SOURCE)) == 1


@pytest.mark.parametrize("make", [ByteLSTM, lambda: ByteGPT(12)], ids=["lstm", "gpt"])
def test_byte_language_models_are_causal(make) -> None:
    torch.manual_seed(0)
    model = make()
    x = torch.randint(0, 256, (2, 12))
    changed = x.clone()
    changed[:, 7] = (changed[:, 7] + 1) % 256
    before, after = model(x), model(changed)
    assert before.shape == (2, 12, 256)
    assert torch.allclose(before[:, :7], after[:, :7], atol=1e-6)
    assert (before[:, 7:] - after[:, 7:]).abs().amax(dim=(0, 2)).min() > 1e-6


def test_attention_matches_reference_loop() -> None:
    torch.manual_seed(0)
    block, x = TransformerBlock(8, 2), torch.randn(1, 5, 8)
    q, k, v = block.attend(x)[0].split(8, dim=1)
    slow = torch.zeros(5, 8)
    for head in (slice(0, 4), slice(4, 8)):
        for t in range(5):
            scores = k[: t + 1, head] @ q[t, head] / math.sqrt(4)
            slow[t, head] = scores.softmax(0) @ v[: t + 1, head]
    torch.testing.assert_close(block._attention(x)[0], slow)


def test_transformer_block_is_identity_with_zero_output_projections() -> None:
    torch.manual_seed(0)
    block, x = TransformerBlock(8, 2), torch.randn(2, 5, 8)
    for part in (block.mix, block.narrow):
        nn.init.zeros_(part.weight)
        nn.init.zeros_(part.bias)
    assert torch.equal(block(x), x)


def test_gpt_scales_down_residual_projection_init() -> None:
    torch.manual_seed(0)
    weights = dict(ByteGPT(12, num_layers=2).named_parameters())
    for name, deviation in (
        ("embed", 0.02),
        ("blocks.1.widen", 0.02),
        ("blocks.1.mix", 0.01),  # 0.02 / sqrt(2 sublayers * 2 blocks)
        ("blocks.1.narrow", 0.01),
    ):
        assert float(weights[f"{name}.weight"].detach().std()) == pytest.approx(deviation, rel=0.05)


def test_gpt_initial_loss_is_near_uniform() -> None:
    torch.manual_seed(0)
    x = torch.randint(0, 256, (8, 64))
    loss = nn.functional.cross_entropy(ByteGPT(64)(x).flatten(0, 1), x.flatten())
    assert loss.item() == pytest.approx(math.log(256), rel=0.05)


def test_bits_per_byte_of_uniform_prediction_is_eight() -> None:
    assert compute_bits_per_byte(math.log(256)) == {"bits_per_byte": pytest.approx(8.0)}


@pytest.fixture
def text_dir(tmp_path: Path) -> Path:
    (tmp_path / "a.txt").write_text("the cat sat on the mat. " * 80)
    (tmp_path / "b.md").write_text("one two three four five. " * 80)
    for part in ("train", "test"):
        (tmp_path / f"wiki.{part}.raw").write_text("a small wiki. " * 40)
    return tmp_path


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("name", "begin", "kind"),
    [
        ("text-lstm", b"the cat", ByteLSTM),
        ("text-gpt", b"the cat", ByteGPT),
        ("wikitext2-lstm", b"a small wiki", ByteLSTM),
        ("wikitext2-gpt", b"a small wiki", ByteGPT),
    ],
)
def test_byte_language_model_overfits_one_batch(
    text_dir: Path, name: str, begin: bytes, kind: type[nn.Module]
) -> None:
    task = make_task(name, data_dir=text_dir)
    x, y = task.train.take(np.arange(2))
    assert x.shape == y.shape == (2, BYTE_SEQ_LEN)
    assert bytes(x[0].tolist()).startswith(begin)
    model = task.make_model(0)
    assert isinstance(model, kind)
    optimizer = torch.optim.Adam(model.parameters(), lr=0.01)
    losses = []
    for _ in range(12):
        optimizer.zero_grad()
        loss = task.loss(model(x), y)
        loss.backward()
        optimizer.step()
        losses.append(loss.item())
    assert losses[-1] < 0.7 * losses[0]
    assert 0 <= task.objective.labels.count_correct(model(x), y) <= y.numel()
    assert task.derived(1.0) == {"bits_per_byte": pytest.approx(1.4427, abs=1e-4)}
    assert task.num_classes == 256


def test_max_train_subsamples_blocks_and_labels(text_dir: Path) -> None:
    full, subset = (
        make_task("text-gpt", data_dir=text_dir, max_train_samples=m) for m in (None, 5)
    )
    assert len(subset.train) == len(subset.train.labels) == 5
    x_all = full.train.take(np.arange(len(full.train)))[0].tolist()
    for number in range(5):
        x, _ = subset.train.take(np.array([number]))
        assert x[0].tolist() in x_all
    assert set(full.train.labels.tolist()) == {0, 1}
    other = make_task("text-gpt", data_dir=text_dir, max_train_samples=5, seed=1)
    assert not torch.equal(subset.train.take(np.arange(5))[0], other.train.take(np.arange(5))[0])


@pytest.mark.parametrize("has_splits", [False, True])
def test_byte_task_leaves_out_copies_unless_a_stored_run_has_them(tmp_path, has_splits):
    lines = [f"é{k} ".encode("latin-1") * 8 + b"\n" for k in range(100, 200)]
    own, held_out = b"".join(lines[:80]), b"".join(lines[90:])
    (tmp_path / "train.txt").write_bytes(held_out + own + (b"" if has_splits else held_out))
    if has_splits:
        (tmp_path / "test.txt").write_bytes(held_out)

    def read_training_text():
        train = make_task("text-gpt", data_dir=tmp_path).train
        return bytes(train.take(np.arange(len(train)))[0].flatten().tolist())

    assert own.startswith(read_training_text())
    config = SimpleNamespace(model=None, task="text-gpt", data_dir=tmp_path)
    decisions = keep_trained_copies("batch.train", config, RunManifest()).decisions
    (tmp_path / "manifest.json").write_text(json.dumps({"decisions": decisions}))
    with reuse_decisions(tmp_path / "manifest.json"):
        assert read_training_text().startswith(held_out)


def test_byte_task_has_no_test_scores_for_repetitive_text(text_dir):
    assert not make_task("text-gpt", data_dir=text_dir).reports_test_scores


def test_byte_task_rejects_text_shorter_than_one_block(tmp_path: Path) -> None:
    (tmp_path / "a.txt").write_text("x" * 400)
    with pytest.raises(UserError, match="has 40 bytes, but one block needs 129"):
        make_task("text-gpt", data_dir=tmp_path)
    (tmp_path / "a.txt").write_text("x")
    with pytest.raises(UserError, match="training text is too short: it has 1 bytes"):
        make_task("text-lstm", data_dir=tmp_path)


WORD_TASK = "wikitext2-word-lstm"


@pytest.fixture
def wikitext_dir(tmp_path: Path) -> Path:
    line = " the cat sat on the mat . \n"  # Eight tokens including <eos>, and six distinct words.
    (tmp_path / "wiki.train.tokens").write_text(line * 40)
    (tmp_path / "wiki.test.tokens").write_text(line.replace("mat", "sofa") * 10)
    return tmp_path


def test_word_task_has_blocks_of_35_words(wikitext_dir: Path) -> None:
    task = make_task(WORD_TASK, data_dir=wikitext_dir)
    assert WORD_SEQ_LEN == 35
    assert (len(task.train), len(task.test)) == (319 // 35, 79 // 35)
    assert task.num_classes == 8  # with <unk>, which the training text does not have
    x, y = task.train.take(np.arange(len(task.train)).reshape(3, 3))
    assert x.shape == y.shape == (3, 3, 35)
    # <eos>, the, then . cat mat on sat, once a line each
    assert x[0, 0, :9].tolist() == [2, 4, 7, 6, 2, 5, 3, 1, 2]
    assert y[0, 0, :9].tolist() == [4, 7, 6, 2, 5, 3, 1, 2, 4]
    assert x[0, 1, 0] == y[0, 0, -1]
    x_test, _ = task.test.take(np.array([0]))
    assert x_test[0, :9].tolist() == [2, 4, 7, 6, 2, 0, 3, 1, 2]
    assert not task.vmap_safe
    subset = make_task(WORD_TASK, data_dir=wikitext_dir, max_train_samples=2)
    assert (len(subset.train), subset.num_classes) == (2, 8)


def test_word_lstm_overfits_one_batch(wikitext_dir: Path) -> None:
    task = make_task(WORD_TASK, data_dir=wikitext_dir)
    model = task.make_model(0)
    x, y = task.train.take(np.arange(2))
    optimizer = torch.optim.Adam(model.parameters(), lr=0.01)
    losses = []
    for _ in range(12):
        optimizer.zero_grad()
        loss = task.loss(model(x), y)
        loss.backward()
        optimizer.step()
        losses.append(loss.item())
    assert losses[0] == pytest.approx(math.log(8), rel=0.1)
    assert losses[-1] < 0.5 * losses[0]
    assert 0 < task.objective.labels.count_correct(model(x), y) <= y.numel()


def test_word_lstm_is_causal() -> None:
    torch.manual_seed(0)
    model = WordLSTM(50)
    x = torch.randint(0, 50, (2, 12))
    changed = x.clone()
    changed[:, 7] = (changed[:, 7] + 1) % 50
    before, after = model(x), model(changed)
    assert before.shape == (2, 12, 50)
    assert torch.equal(before[:, :7], after[:, :7])
    assert (before[:, 7:] - after[:, 7:]).abs().amax(dim=(0, 2)).min() > 1e-6


def test_word_lstm_ties_output_weights_to_embedding() -> None:
    torch.manual_seed(0)
    model = WordLSTM(11, width=4, num_layers=1)
    x = torch.randint(0, 11, (1, 3))
    head = nn.Linear(4, 11)
    state = {"weight": model.embed.weight.detach(), "bias": model.bias.detach()}
    head.load_state_dict(state)
    hidden, _ = model.lstm(model.embed(x))
    torch.testing.assert_close(model(x), head(hidden))
    gates = 4 * (4 * 4 + 4 * 4 + 2 * 4)
    assert sum(param.numel() for param in model.parameters()) == 11 * 4 + 11 + gates
    assert WordLSTM(11).lstm.num_layers == 2
    assert WordLSTM(11).embed.weight.shape == (11, 200)


def test_evaluate_limits_logits_per_batch_for_sequences(
    wikitext_dir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    task, sizes = make_task(WORD_TASK, data_dir=wikitext_dir), []
    _, y = task.test.take(np.arange(len(task.test)))
    expected_accuracy = float((y == 0).float().mean())  # equal logits choose the first word
    assert 0 < expected_accuracy < 1

    def model(x_BT: torch.Tensor) -> torch.Tensor:
        sizes.append(len(x_BT))
        return torch.zeros(*x_BT.shape, task.num_classes)

    for max_logits, size in ((2 * 35 * 8, 2), (2 * 35 * 8 - 1, 1)):
        monkeypatch.setattr("mlscale.supervised.tasks.evaluation.MAX_EVAL_LOGITS", max_logits)
        expected = {"test_loss": math.log(8), "accuracy": expected_accuracy}
        assert evaluate(task, [model])[0] == pytest.approx(expected)
        assert (max(sizes), sum(sizes)) == (size, 2)
        sizes.clear()


def test_perplexity_of_uniform_prediction_equals_vocab_size() -> None:
    assert compute_perplexity(math.log(33_000)) == {"perplexity": pytest.approx(33_000)}
    assert compute_perplexity(1e4) == {"perplexity": math.inf}


def test_word_task_rejects_text_shorter_than_one_block(wikitext_dir: Path) -> None:
    (wikitext_dir / "wiki.test.tokens").write_text("a b \n")
    with pytest.raises(UserError, match="has 3 words, but one block needs 36"):
        make_task(WORD_TASK, data_dir=wikitext_dir)
