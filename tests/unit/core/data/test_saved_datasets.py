"""Directories written by `save_to_disk`, as corpora and as labeled datasets."""

import shutil
from pathlib import Path

import pytest

from mlscale.core.data.corpus.read import open_corpus
from mlscale.core.data.labeled.registry import load_labeled_dataset
from mlscale.core.errors import UserError

pytestmark = pytest.mark.slow

SIZES = {"train": 30, "validation": 4, "test": 6}
TEXTS = {name: [f"{name} text {index}" for index in range(size)] for name, size in SIZES.items()}


@pytest.fixture(scope="module")
def root(tmp_path_factory: pytest.TempPathFactory) -> Path:
    from datasets import ClassLabel, Dataset, DatasetDict, Sequence

    root = tmp_path_factory.mktemp("datasets")
    splits = {
        name: Dataset.from_dict({"text": texts, "label": [0, 1] * (len(texts) // 2)}).cast_column(
            "label", ClassLabel(names=["pos", "neg"])
        )
        for name, texts in TEXTS.items()
    }
    DatasetDict(splits).save_to_disk(root / "reviews", num_shards={"train": 3})
    DatasetDict(a=splits["train"], b=splits["test"]).save_to_disk(root / "unusual")
    splits["train"].rename_column("text", "body").save_to_disk(root / "parent" / "single")
    Dataset.from_dict({"input_ids": [[1, 2]] * 20, "label": [0, 1] * 10}).save_to_disk(root / "ids")
    Dataset.from_dict(
        {"tokens": [["in", f"Oslo{index}"] for index in range(20)], "ner_tags": [[0, 1]] * 20}
    ).cast_column("ner_tags", Sequence(ClassLabel(names=["O", "B-LOC"]))).save_to_disk(root / "ner")
    train = root / "reviews" / "train"
    shutil.copy(next(train.glob("*.arrow")), train / "cache-0123.arrow")
    return root


def read(path: Path, **options) -> tuple[list[str], tuple[str, ...]]:
    corpus = open_corpus([str(path)], **options)
    return "".join(corpus.iter_blocks(lambda *_: None)).splitlines(), corpus.notes


def test_corpus_reads_one_split_of_a_saved_dataset(root: Path) -> None:
    lines, (note,) = read(root / "reviews")
    assert lines == TEXTS["train"]
    assert "using the train split and skipping validation, test" in note
    assert read(root / "reviews" / "test") == (TEXTS["test"], ())
    assert read(root / "reviews", split="held_out")[0] == TEXTS["validation"]
    assert read(root / "parent", column="body") == (TEXTS["train"], ())
    assert read(root / "parent" / "single")[0] == TEXTS["train"]
    assert read(next((root / "reviews" / "test").glob("*.arrow")))[0] == TEXTS["test"]


def test_corpus_rejects_unusable_saved_datasets(root: Path, tmp_path: Path) -> None:
    shutil.copytree(root / "reviews" / "train", tmp_path / "copy")
    next((tmp_path / "copy").glob("data-00001*")).unlink()
    for path, message in (
        (root / "ids", "already tokenized"),
        (root / "unusual", "has no train split"),
        (tmp_path / "copy", "lacks its file data-00001"),
    ):
        with pytest.raises(UserError, match=message):
            read(path)


def test_labeled_dataset_has_the_splits_and_class_names_of_a_saved_dataset(root: Path) -> None:
    for path in (root / "reviews", root / "reviews" / "train"):
        task = load_labeled_dataset(str(path))
        assert (task.name, task.labels) == (path.name, ("pos", "neg"))
        for split, texts in zip((task.train, task.dev, task.test), TEXTS.values(), strict=True):
            assert [example.text for example in split] == texts
            assert task.targets(split) == [0, 1] * (len(texts) // 2)
    assert load_labeled_dataset("sst2", root / "reviews").primary_metric == "accuracy"
    assert len(load_labeled_dataset(str(root / "parent" / "single")).test) == 8
    tagged = load_labeled_dataset(str(root / "ner"))
    assert (tagged.kind, tagged.labels) == ("tags", ("B-LOC", "O"))
    with pytest.raises(UserError, match="already tokenized"):
        load_labeled_dataset(str(root / "ids"))
