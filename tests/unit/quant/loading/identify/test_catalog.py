"""Tests for the built-in catalog of base models."""

import pytest
import torch
import transformers
from matrix import nightly

from mlscale.quant.loading.identify.catalog import (
    find_base_models_by_shapes,
    find_base_models_by_vocabulary,
    load_base_model_catalog,
)
from mlscale.quant.loading.model_classes import (
    build_meta_model,
    list_candidate_classes,
    make_config,
)


def iter_catalog_params():
    """Yield every catalog entry. CI checks the first one of each model type."""
    model_types = set()
    for base in load_base_model_catalog():
        yield nightly(base) if base.config["model_type"] in model_types else base
        model_types.add(base.config["model_type"])


@pytest.mark.slow
@pytest.mark.parametrize("base", list(iter_catalog_params()), ids=lambda base: base.repo)
def test_find_base_models_by_shapes_matches_every_entry(base):
    config = make_config(base.config)
    state = build_meta_model(list_candidate_classes(config)[0], config).state_dict()
    matches = find_base_models_by_shapes(state)
    assert base in matches
    assert {match.vocab_size for match in matches} == {base.vocab_size}


def test_find_base_models_by_shapes_distinguishes_depth_and_vocabulary():
    def find(**settings):
        with torch.device("meta"):
            state = transformers.GPT2Model(transformers.GPT2Config(**settings)).state_dict()
        return [base.repo for base in find_base_models_by_shapes(state)]

    assert find() == ["openai-community/gpt2"]
    assert find(n_layer=6) == find(n_layer=6, vocab_size=50260) == ["distilbert/distilgpt2"]
    assert find(n_layer=7) == find(vocab_size=50000) == find(vocab_size=52000) == []


def test_find_base_models_by_vocabulary_prefers_the_same_family():
    assert find_base_models_by_vocabulary(50304, "gpt2")[0].repo == "openai-community/gpt2"
    assert find_base_models_by_vocabulary(50304, "gpt_neox")[0].repo.startswith("EleutherAI/pythia")
    assert find_base_models_by_vocabulary(999, "gpt2") == []
