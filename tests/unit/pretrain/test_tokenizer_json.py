"""New runs use `tokenizer.json` as written; earlier models and runs keep their token IDs."""

import dataclasses
import json

import pytest
from inline_engine import InlineEngine
from labeled_tables import make_labeled_table
from mismatched_tokenizer import TEXTS, encode, write_tokenizer
from transformers import AutoTokenizer, RobertaConfig, RobertaForMaskedLM

from mlscale.core.runs.opening import open_run
from mlscale.pretrain.data import corpus
from mlscale.pretrain.finetune import run as finetune
from mlscale.pretrain.finetune.config import FinetuneConfig
from mlscale.pretrain.trained import load_trained, load_tuned
from mlscale.pretrain.training import run as pretrain
from mlscale.tokenize.tokenizer.loading import load_tokenizer

pytestmark = pytest.mark.slow

TEXT = "in 12 days"


def get_ids(trained):
    return trained.inputs([TEXT])["input_ids"][0].tolist()


def save_model(directory, **settings):
    oracle = write_tokenizer(directory)
    sizes = {"hidden_size": 8, "intermediate_size": 8, "num_attention_heads": 1}
    config = RobertaConfig(vocab_size=263, num_hidden_layers=1, **sizes, **settings)
    RobertaForMaskedLM(config).save_pretrained(directory)
    auto_ids = AutoTokenizer.from_pretrained(directory).encode(TEXT)
    assert auto_ids != oracle.encode(TEXT).ids
    return oracle, auto_ids


def test_load_trained_follows_tokenizer_json(tmp_path):
    oracle, _ = save_model(tmp_path)
    trained = load_trained(tmp_path)
    tokenized = trained.tokenize([[text] for text in TEXTS])
    assert [text.ids_T.tolist() for text in tokenized] == encode(oracle)
    assert len(trained.notes) == 1


@pytest.mark.usefixtures("tiny_model_scale")
@pytest.mark.parametrize("legacy", [False, True])
def test_pretrain_exports_training_tokenization(legacy, config, tmp_path):
    oracle, auto_ids = save_model(tmp_path / "source")
    config = dataclasses.replace(
        config, tokenizer=tmp_path / "source", epochs=0.1, boundary="marker"
    )
    run = open_run("pretrain.run", config, out=tmp_path / "run")
    if legacy:  # interrupted after encoding the corpus
        directory = tmp_path / "run" / corpus.CORPUS_DIR_NAME
        tokenizer = load_tokenizer(config.tokenizer, legacy=True)
        corpus.write_tokenized_corpus(config, tokenizer, "kept", run, directory)
        stored = json.loads((directory / corpus.CORPUS_METADATA_FILE).read_text())
        del stored[corpus.TOKENIZER_AS_WRITTEN_KEY]
        (directory / corpus.CORPUS_METADATA_FILE).write_text(json.dumps(stored))
    run.finish(pretrain.run(config, run))
    expected = auto_ids if legacy else oracle.encode(TEXT).ids
    assert get_ids(load_trained(tmp_path / "run")) == expected
    assert AutoTokenizer.from_pretrained(tmp_path / "run" / "model").encode(TEXT) == expected


@pytest.mark.parametrize("origin", ["new", "legacy_model"])
def test_finetune_exports_training_tokenization(origin, tmp_path, monkeypatch):
    settings = {"mlscale_boundary": "marker"} if origin == "legacy_model" else {}
    oracle, auto_ids = save_model(tmp_path / "source", **settings)
    expected = oracle.encode(TEXT).ids if origin == "new" else auto_ids
    (tmp_path / "task.csv").write_text(make_labeled_table({"12 days": "1", "never": "0"}))
    config = FinetuneConfig(
        ckpt=tmp_path / "source", task=str(tmp_path / "task.csv"), epochs=1, seeds=1, device="cpu"
    )
    monkeypatch.setattr(finetune, "make_job_engine", lambda *_, **__: InlineEngine())
    run = open_run("pretrain.finetune", config, out=tmp_path / "run")
    run.finish(finetune.run(config, run))
    assert get_ids(load_tuned(tmp_path / "run")) == expected
    assert AutoTokenizer.from_pretrained(tmp_path / "run" / "model").encode(TEXT) == expected
