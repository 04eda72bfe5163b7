from pathlib import Path

import pytest

from mlscale.core.errors import UserError
from mlscale.core.runs.run import Run
from mlscale.pretrain.boundaries import BOUNDARY_METHODS
from mlscale.pretrain.study.cells import make_grid_cells, prepare_corpora
from mlscale.pretrain.study.config import StudyConfig


def test_grid_cells_pair_each_method_with_its_tokenizer_variant() -> None:
    config = StudyConfig(
        tasks=("t",), tokenizers=("bpe", "unigram"), boundaries=("binary", "none", "marker")
    )
    cells = [(cell.tokenizer, cell.boundary, cell.corpus_name) for cell in make_grid_cells(config)]
    assert cells == [
        ("bpe", "none", "bpe-prime-removed"),
        ("bpe", "binary", "bpe-prime-removed"),
        ("bpe", "marker", "bpe-default-kept"),
        ("unigram", "none", "unigram-prime-removed"),
        ("unigram", "binary", "unigram-prime-removed"),
        ("unigram", "marker", "unigram-default-kept"),
    ]


def test_grid_cells_share_corpus_except_marker_and_space_token_methods() -> None:
    config = StudyConfig(tasks=("t",), tokenizers=("bpe",), boundaries=tuple(BOUNDARY_METHODS))  # type: ignore[arg-type]
    texts = {cell.boundary: cell.corpus_name for cell in make_grid_cells(config)}
    assert texts.pop("marker") == "bpe-default-kept"
    assert texts.pop("space-token") == "bpe-prime-kept"
    assert set(texts.values()) == {"bpe-prime-removed"}


def test_prepare_corpora_uses_same_documents_for_all_cells(tmp_path: Path, text: str) -> None:
    (tmp_path / "text.txt").write_text(text[:40_000], encoding="utf-8")
    config = StudyConfig(
        corpus=(str(tmp_path / "text.txt"),),
        tasks=("t",),
        boundaries=tuple(BOUNDARY_METHODS),  # type: ignore[arg-type]
        vocab_size=300,
    )
    # This also checks each tokenizer's compatibility with its word-boundary method.
    corpora = prepare_corpora(config, make_grid_cells(config), Run("", config), tmp_path / "texts")
    assert len(corpora) == 9
    assert len({tuple(corpus.chars_D) for corpus in corpora.values()}) == 1
    assert len({int(corpus.ids.end_D[-1]) for corpus in corpora.values()}) == 9


def test_study_config_requires_no_boundary_baseline_and_distinct_values() -> None:
    with pytest.raises(UserError, match="must include none"):
        StudyConfig(tasks=("t",), boundaries=("marker",))
    with pytest.raises(UserError, match="distinct"):
        StudyConfig(tasks=("t", "t"))
