from pathlib import Path

import pytest

from mlscale.core.errors import UserError
from mlscale.core.runs import Run
from mlscale.pretrain.boundaries import BOUNDARY_METHODS
from mlscale.pretrain.study.cells import make_grid_cells, prepare_corpora
from mlscale.pretrain.study.config import StudyConfig


def test_every_way_comes_with_the_tokenizer_that_it_takes() -> None:
    config = StudyConfig(
        tasks=("t",), tokenizers=("bpe", "unigram"), boundaries=("binary", "none", "marker")
    )
    found = [(cell.tokenizer, cell.boundary, cell.corpus_name) for cell in make_grid_cells(config)]
    assert found == [
        ("bpe", "none", "bpe-prime-removed"),
        ("bpe", "binary", "bpe-prime-removed"),
        ("bpe", "marker", "bpe-default-kept"),
        ("unigram", "none", "unigram-prime-removed"),
        ("unigram", "binary", "unigram-prime-removed"),
        ("unigram", "marker", "unigram-default-kept"),
    ]


def test_marks_are_for_marker_alone_and_tokens_of_spaces_for_space_token() -> None:
    config = StudyConfig(tasks=("t",), tokenizers=("bpe",), boundaries=tuple(BOUNDARY_METHODS))  # type: ignore[arg-type]
    texts = {cell.boundary: cell.corpus_name for cell in make_grid_cells(config)}
    assert texts.pop("marker") == "bpe-default-kept"
    assert texts.pop("space-token") == "bpe-prime-kept"
    assert set(texts.values()) == {"bpe-prime-removed"}


def test_all_cells_are_legal_and_read_the_same_documents(tmp_path: Path, text: str) -> None:
    (tmp_path / "text.txt").write_text(text[:40_000], encoding="utf-8")
    config = StudyConfig(
        corpus=(str(tmp_path / "text.txt"),),
        tasks=("t",),
        boundaries=tuple(BOUNDARY_METHODS),  # type: ignore[arg-type]
        vocab_size=300,
    )
    # `prepare_corpora` has `check_tokenizer` look at every tokenizer
    found = prepare_corpora(config, make_grid_cells(config), Run("", config), tmp_path / "texts")
    assert len(found) == 9
    assert len({tuple(one.chars_D) for one in found.values()}) == 1
    assert len({int(one.ids.end_D[-1]) for one in found.values()}) == 9


def test_without_none_there_is_nothing_to_compare_with() -> None:
    with pytest.raises(UserError, match="must have none"):
        StudyConfig(tasks=("t",), boundaries=("marker",))
    with pytest.raises(UserError, match="each once"):
        StudyConfig(tasks=("t", "t"))
