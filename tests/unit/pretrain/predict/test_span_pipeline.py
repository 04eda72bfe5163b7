"""The pipeline that is saved with a tagger finds the spans of `mlscale pretrain predict`."""

import json

import pytest
import torch
from encoder_exports import TEXTS, export_random_encoder, load_source_tokenizer
from transformers import dynamic_module_utils, pipeline

from mlscale.pretrain import load_trained, load_tuned
from mlscale.pretrain.finetune.model import save_finetuned_model
from mlscale.pretrain.model.build import get_model_class
from mlscale.pretrain.predict.predictor import Predictor

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("tiny_model_scale")]

SPAN_TAGS = ("O", "B-PER", "I-PER", "B-LOC", "I-LOC")
METADATA = {"task": "names", "seed": 0, "epoch": 1, "score": "f1", "dev": 0.5}


@pytest.fixture
def save_tagger(tmp_path, tmp_path_factory, monkeypatch):
    """Return a factory that saves a random tagger as fine-tuning does."""
    modules_dir = str(tmp_path_factory.getbasetemp() / "modules")
    monkeypatch.setattr(dynamic_module_utils, "HF_MODULES_CACHE", modules_dir)

    def save(kind, boundary, tags=SPAN_TAGS, *, is_third_party=False):
        source = load_source_tokenizer(kind, boundary, tmp_path_factory.getbasetemp() / "sources")
        architecture = "roberta" if is_third_party else "modernbert"
        path = export_random_encoder(source, boundary, architecture, tmp_path / "run")
        if is_third_party:
            settings = json.loads((path / "config.json").read_text())
            del settings["mlscale_boundary"]
            (path / "config.json").write_text(json.dumps(settings))
        encoder = load_trained(path).for_finetuning()
        config = encoder.model.config
        config.id2label = dict(enumerate(tags))
        torch.manual_seed(0)
        model = get_model_class(config, "TokenClassification")(config)
        if encoder.boundary.table:
            torch.nn.init.normal_(model.boundary_embeddings.weight)
        directory = tmp_path / "tagger"
        save_finetuned_model(
            directory, encoder, model, "TokenClassification", METADATA, scale=1.0, shift=0.0
        )
        return directory

    return save


def load_pipeline(directory, **kwargs):
    return pipeline("token-classification", str(directory), aggregation_strategy="first", **kwargs)


def assert_same_spans(directory, tagger):
    predictor = Predictor(load_tuned(directory), device="cpu", batch_size=4)
    predictions = predictor.predict([(text,) for text in TEXTS])
    assert sum(len(prediction["predicted"]) for prediction in predictions) > 10
    for prediction, spans in zip(predictions, tagger(list(TEXTS), batch_size=3), strict=True):
        assert prediction["predicted"] == [
            {
                "label": span["entity_group"],
                "text": span["word"],
                "begin": span["start"],
                "end": span["end"],
                "probability": pytest.approx(span["score"], abs=1e-5),
            }
            for span in spans
        ]


@pytest.mark.parametrize(
    ("kind", "boundary", "tags", "is_third_party"),
    [
        ("bpe", "none", SPAN_TAGS, False),
        ("bytes", "space-token", SPAN_TAGS, False),
        ("sentencepiece", "marker", SPAN_TAGS, False),
        ("wordpiece", "finetune-only", ("NN", "NN-TL", "VB"), False),
        ("gpt2", "marker", SPAN_TAGS, True),
    ],
)
def test_span_pipeline_matches_predict(kind, boundary, tags, is_third_party, save_tagger, tmp_path):
    directory = save_tagger(kind, boundary, tags, is_third_party=is_third_party)
    tagger = load_pipeline(directory, trust_remote_code=True)
    assert_same_spans(directory, tagger)
    tagger.save_pretrained(tmp_path / "copy")
    assert_same_spans(tmp_path / "copy", load_pipeline(tmp_path / "copy", trust_remote_code=True))


def test_span_pipeline_tags_given_words_like_their_concatenation(save_tagger):
    tagger = load_pipeline(save_tagger("bpe", "space-token", ("NN", "VB")), trust_remote_code=True)
    words = ["the", "U.S.", "mills", ",", "colder"]
    (spans,) = tagger([words], is_split_into_words=True)
    assert [span["word"] for span in spans] == words
    scores = {span["start"]: span["score"] for span in tagger(" ".join(words))}
    assert [span["score"] for span in spans] == [scores[span["start"]] for span in spans]


def test_tagger_without_boundary_embedding_needs_no_remote_code(save_tagger):
    tagger = load_pipeline(save_tagger("bpe", "none", ("NN", "VB")))
    with pytest.warns(UserWarning, match="fallback heuristic"):
        assert tagger("the old mills")[-1]["end"] == len("the old mills")
