"""State dicts of pretrained models, probed without flags. `download_models.sh` caches them."""

import json
from pathlib import Path

import huggingface_hub
import pytest
import torch
import transformers
from matrix import nightly

from mlscale.cli.main import run_command
from mlscale.core.errors import UserError
from mlscale.core.runs.run import Run
from mlscale.quant.loading.identify import catalog
from mlscale.quant.loading.load import read_checkpoint
from mlscale.quant.probe.config import ProbeConfig

pytestmark = pytest.mark.slow

DISTILGPT2 = "distilbert/distilgpt2"
MINILM = "sentence-transformers/all-MiniLM-L6-v2"
SMALL_ARGS = ("--num-sequences", "1", "--seq-len", "32")


@pytest.fixture(autouse=True)
def working_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("quick.json").write_text('{"report": false}')
    yield
    Path(tmp_path, "model.pt").unlink(missing_ok=True)


def save_state_dict(repo, auto_class):
    if not isinstance(huggingface_hub.try_to_load_from_cache(repo, "model.safetensors"), str):
        pytest.skip(f"{repo} is not in the Hugging Face cache")
    model = getattr(transformers, auto_class).from_pretrained(repo)
    torch.save(model.state_dict(), "model.pt")
    return model


def probe_json(capsys, ckpt, *arguments):
    capsys.readouterr()
    command = ["quant", "probe", "--ckpt", ckpt, "--config", "quick.json", "--json", *arguments]
    assert run_command(command) == 0
    return json.loads(capsys.readouterr().out)


def read_with_options(ckpt, **options):
    config = ProbeConfig(ckpt=Path(ckpt), **options)
    return read_checkpoint(config, Run("quant.probe", config))


@pytest.mark.parametrize(
    ("repo", "auto_class", "confirmed_by"),
    [
        (MINILM, "AutoModel", "embeddings"),
        nightly("google-t5/t5-small", "AutoModelForSeq2SeqLM", "loss"),
    ],
)
def test_probe_of_state_dict_equals_probe_of_hub_id(repo, auto_class, confirmed_by, capsys):
    save_state_dict(repo, auto_class)
    bare, hub = (probe_json(capsys, ckpt, *SMALL_ARGS) for ckpt in ("model.pt", repo))
    identification = bare["protocol"]["identification"]
    assert (identification["base_model"], identification["confirmed_by"]) == (repo, confirmed_by)
    assert bare["protocol"]["tokens"]["kind"] == "text"
    assert bare["metrics"].keys() == hub["metrics"].keys()
    for name, metric in hub["metrics"].items():  # rounding depends on the alignment of the weights
        assert bare["metrics"][name]["value"] == pytest.approx(metric["value"], rel=1e-4)


@pytest.mark.parametrize(
    ("repo", "auto_class", "base_model"),
    [
        nightly(DISTILGPT2, "AutoModelForCausalLM", DISTILGPT2),
        ("cross-encoder/ms-marco-MiniLM-L6-v2", "AutoModelForSequenceClassification", MINILM),
    ],
)
def test_read_checkpoint_restores_model_and_tokenizer(repo, auto_class, base_model):
    model = save_state_dict(repo, auto_class)
    checkpoint = read_with_options("model.pt")
    assert checkpoint.identification.base_model == base_model
    text = "In 2024, 17 people read it."
    inputs = transformers.AutoTokenizer.from_pretrained(repo)(text, return_tensors="pt")
    assert checkpoint.tokenizer(text).input_ids == inputs.input_ids[0].tolist()
    torch.testing.assert_close(checkpoint.model(**inputs).logits, model(**inputs).logits)


def test_read_checkpoint_rejects_tokenizer_of_another_vocabulary():
    """Models such as PubMedBERT have BERT's shapes, but their own vocabulary."""
    state = save_state_dict(MINILM, "AutoModel").state_dict()
    table = state["embeddings.word_embeddings.weight"]
    table.copy_(table[torch.randperm(len(table), generator=torch.Generator().manual_seed(0))])
    torch.save(state, "model.pt")
    assert read_with_options("model.pt").tokenizer is None
    with pytest.raises(UserError, match="does not match the embeddings"):
        read_with_options("model.pt", base_model=MINILM)


@pytest.mark.nightly
def test_probe_infers_head_count_offline_without_base_model(capsys, monkeypatch, tmp_path):
    save_state_dict(DISTILGPT2, "AutoModelForCausalLM")
    monkeypatch.setattr(huggingface_hub.constants, "HF_HUB_CACHE", str(tmp_path / "empty"))
    monkeypatch.setattr(catalog, "load_base_model_catalog", tuple)
    result = probe_json(capsys, "model.pt", "--num-sequences", "2", "--seq-len", "32")
    identification = result["protocol"]["identification"]
    assert (identification["num_heads"], identification["heads_method"]) == (12, "weights")
    assert result["protocol"]["tokens"]["kind"] == "sampled"
    assert result["protocol"]["ranking_warning"] is None
    assert 0.002 < result["metrics"]["kl"]["value"] < 0.03
    assert result["tables"]["massive"]
