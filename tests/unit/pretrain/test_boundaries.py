from collections.abc import Callable
from pathlib import Path

import numpy as np
import pytest
from tokenizers import Tokenizer as Backend
from tokenizers import models

from mlscale.core.errors import UserError
from mlscale.pretrain.boundaries import (
    BOUNDARY_METHODS,
    WordAlignment,
    check_tokenizer_compatibility,
    get_boundary_method,
    sample_token_mask,
    sample_whole_word_mask,
)
from mlscale.tokenize.tokenizer.loading import load_tokenizer
from mlscale.tokenize.tokenizer.tokenizer import Tokenizer

ALIGNMENT = WordAlignment(
    word_N=np.array([0, 0, -1, 1, 2, 2, 2]), in_word_N=np.array([0, 1, -1, 0, 0, 1, 2])
)


@pytest.mark.parametrize(
    ("name", "rows"),
    [
        ("binary", [1, 0, 0, 1, 1, 0, 0]),
        ("word-index", [1, 1, 0, 2, 3, 3, 3]),
        ("subword-index", [1, 2, 0, 1, 1, 2, 3]),
    ],
)
def test_boundary_embedding_ids_match_word_alignment(name: str, rows: list[int]) -> None:
    table = get_boundary_method(name).table
    assert table is not None
    assert table.get_ids(ALIGNMENT).tolist() == rows
    far = WordAlignment(word_N=np.array([10**6]), in_word_N=np.array([10**6]))
    assert int(table.get_ids(far)[0]) < table.rows


def test_whole_word_masking_has_same_rate_as_token_masking() -> None:
    index = np.arange(90_000)
    words = WordAlignment(word_N=index // 3, in_word_N=index % 3)
    for sample_mask in (sample_token_mask, sample_whole_word_mask):
        selected_N = sample_mask(words, 0.15, np.random.default_rng(1))
        assert selected_N.mean() == pytest.approx(0.15, abs=0.01)
        is_whole_word = selected_N.reshape(-1, 3).sum(1) % 3 == 0
        assert is_whole_word.all() == (sample_mask is sample_whole_word_mask)
    spaces = WordAlignment(word_N=np.full(9, -1), in_word_N=np.full(9, -1))
    assert not sample_token_mask(spaces, 0.9, np.random.default_rng(1)).any()
    assert not sample_whole_word_mask(spaces, 0.9, np.random.default_rng(1)).any()


def test_boundary_methods_accept_only_compatible_tokenizers(
    make_tokenizer: Callable[[str], Tokenizer],
) -> None:
    marked, plain = make_tokenizer("default"), make_tokenizer("prime")
    for name, boundary in BOUNDARY_METHODS.items():
        good, bad = (marked, plain) if name == "marker" else (plain, marked)
        check_tokenizer_compatibility(boundary, good)
        with pytest.raises(UserError, match=f"--boundary {name} requires"):
            check_tokenizer_compatibility(boundary, bad)


def test_tokenizer_with_multiword_tokens_is_rejected(tmp_path: Path) -> None:
    merges = [("d", " "), ("d ", "b")]
    tokens = [*"Wordbunaies,gvt:hm. ", "d ", "d b"]
    backend = Backend(models.BPE({token: n for n, token in enumerate(tokens)}, merges))
    backend.save(str(tmp_path / "tokenizer.json"))
    tokenizer = load_tokenizer(tmp_path / "tokenizer.json")
    with pytest.raises(UserError, match="span several words"):
        check_tokenizer_compatibility(get_boundary_method("binary"), tokenizer)


def test_unknown_boundary_method_suggests_closest_name() -> None:
    with pytest.raises(UserError, match="unknown boundary 'binry'") as caught:
        get_boundary_method("binry")
    assert "did you mean 'binary'?" in str(caught.value.hint)
