"""Broken and hostile input of `mlscale quant probe`: one clear line each, and nothing of it run."""

from __future__ import annotations

import json
import zipfile
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pytest
import torch
from tokenizers import Tokenizer, models, pre_tokenizers
from transformers import (
    LlamaConfig,
    LlamaForCausalLM,
    PreTrainedTokenizerFast,
)

from mlscale.cli import main

if TYPE_CHECKING:
    from collections.abc import Callable

SMALL = ("--sequences", "2", "--length", "32", "--config", "quick.json")
UP = "model.layers.1.mlp.up_proj.weight"
State = dict[str, torch.Tensor]
Capture = pytest.CaptureFixture[str]


class Payload:
    """Writes a file when it is unpickled."""

    def __reduce__(self) -> tuple[Callable[..., Any], tuple[str, str]]:
        """Return what unpickling would call."""
        return Path.write_text, (Path("ran"), "")  # type: ignore[return-value]


@pytest.fixture(autouse=True)
def state(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> State:
    """Run in a folder with a checkpoint of transformers and its tokenizer; return its weights."""
    monkeypatch.chdir(tmp_path)
    Path("quick.json").write_text('{"report": false}')
    torch.manual_seed(0)
    config = LlamaConfig(
        vocab_size=40,
        hidden_size=32,
        intermediate_size=48,
        num_hidden_layers=2,
        num_attention_heads=4,
    )
    model = LlamaForCausalLM(config)
    model.save_pretrained("model")
    words = {"[UNK]": 0} | {f"w{n}": n + 1 for n in range(39)}
    made = Tokenizer(models.WordLevel(words, unk_token="[UNK]"))
    made.pre_tokenizer = pre_tokenizers.Whitespace()
    PreTrainedTokenizerFast(tokenizer_object=made, unk_token="[UNK]").save_pretrained("model")
    return dict(model.state_dict())


def probe(capsys: Capture, *arguments: str) -> tuple[int, str, list[str]]:
    """Return the exit code, stdout, and the lines of stderr that are neither notes nor progress."""
    capsys.readouterr()
    code = main.run_command(["quant", "probe", *arguments, *SMALL])
    out, err = capsys.readouterr()
    return code, out, [line for line in err.splitlines() if line.startswith(("error", "hint", "T"))]


def refused(capsys: Capture, *arguments: str) -> str:
    code, out, lines = probe(capsys, *arguments)
    assert (code, out) == (2, "")
    assert [line.split(":")[0] for line in lines] in (["error"], ["error", "hint"])
    assert not list(Path("runs").glob("*/*"))
    return lines[0]


def test_a_file_cut_short(capsys: Capture, state: State) -> None:
    torch.save(state, "model.pt")
    whole = Path("model.pt").read_bytes()
    Path("model.pt").write_bytes(whole[: len(whole) // 2])
    assert "cut short" in refused(capsys, "--ckpt", "model.pt")


def test_a_pickle_that_would_run_code(capsys: Capture, state: State) -> None:
    torch.save({**state, "more": Payload()}, "model.pt")
    line = refused(capsys, "--ckpt", "model.pt")
    assert "reading it would run code: it names" in line
    assert "write_text" in line or "getattr" in line
    assert not Path("ran").exists()


def test_a_zip_bomb(capsys: Capture) -> None:
    with zipfile.ZipFile("model.pt", "w", zipfile.ZIP_DEFLATED) as archive:
        archive.writestr("archive/data.pkl", b"\0" * (1 << 26))
        archive.writestr("archive/version", "3")
    assert "a zip bomb" in refused(capsys, "--ckpt", "model.pt")


def test_weights_of_another_type(capsys: Capture, state: State) -> None:
    torch.save({name: one.to(torch.int64) for name, one in state.items()}, "model.pt")
    assert "int64" in refused(capsys, "--ckpt", "model.pt")


@pytest.mark.parametrize("value", [float("nan"), float("inf")])
def test_weights_that_are_not_finite(capsys: Capture, state: State, value: float) -> None:
    state[UP][0, 0] = value
    torch.save(state, "model.pt")
    assert UP in refused(capsys, "--ckpt", "model.pt")


def test_tensors_of_no_size(capsys: Capture, state: State) -> None:
    torch.save({"one.weight": torch.empty(0, 8)}, "none.pt")
    assert "none.pt" in refused(capsys, "--ckpt", "none.pt")
    torch.save({**state, "spare.weight": torch.empty(0, 8)}, "model.pt")
    code, out, _ = probe(capsys, "--ckpt", "model.pt", "--heads", "4")
    assert code == 0
    assert "14 matrices, 100 %" in out


def test_a_shard_outside(capsys: Capture) -> None:
    places = {"weight_map": {"one.weight": "../model/model.safetensors"}}
    Path("shards").mkdir()
    Path("shards/model.safetensors.index.json").write_text(json.dumps(places))
    assert "outside its folder" in refused(capsys, "--ckpt", "shards")


def test_ten_thousand_keys(capsys: Capture) -> None:
    torch.save({f"key{n}": n for n in range(10_000)}, "numbers.pt")
    assert "no tensors" in refused(capsys, "--ckpt", "numbers.pt")
    gains = {f"norm{n}.weight": torch.ones(2) for n in range(10_000)}
    torch.save({**gains, "one.weight": torch.eye(4), "two.weight": torch.eye(4)}, "model.pt")
    code, out, _ = probe(capsys, "--ckpt", "model.pt")
    assert code == 0
    assert out.startswith("weights only: 2 matrices")


def test_a_config_that_contradicts_shapes(capsys: Capture) -> None:
    path = Path("model/config.json")
    path.write_text(json.dumps(json.loads(path.read_text()) | {"hidden_size": 64}))
    assert "config.json contradicts model" in refused(capsys, "--ckpt", "model")


def test_texts_that_are_empty_or_short(capsys: Capture) -> None:
    Path("text.txt").write_text("\n \n")
    text = ("--ckpt", "model", "--text", "text.txt")
    assert "text.txt is empty" in refused(capsys, *text)
    Path("text.txt").write_text("w1 w2 w3")
    assert "3 tokens, too few" in refused(capsys, *text)
    Path("text.txt").write_text("w1 w2 w3 w4 w5 " * 4)
    code, out, _ = probe(capsys, *text)
    assert code == 0
    assert "20 tokens in 1 sequence of 20" in out


@pytest.mark.parametrize("place", ["/proc/none", "model/config.json", "model/config.json/run"])
def test_a_place_that_cannot_be_written(capsys: Capture, place: str) -> None:
    assert place.split("/run")[0] in refused(capsys, "--ckpt", "model", "--out", place)
