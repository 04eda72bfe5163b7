"""Stratified splits and samples, and the notes on classes that a split lacks."""

import dataclasses
from collections import Counter
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from mlscale.core.data.labeled.base import Example, LabeledDataset, TaskType, make_labeled_dataset
from mlscale.core.data.labeled.stratify import sample_stratified, stratify_dataset
from mlscale.core.errors import UserError
from mlscale.pretrain.finetune.config import FinetuneConfig
from mlscale.pretrain.finetune.job import load_configured_task, select_train_examples

CLASS_SIZES = {"a": 200, "b": 100, "c": 10, "d": 3, "e": 3, "f": 2, "g": 1}


def stratify(examples: list[Example], kind: TaskType) -> LabeledDataset:
    task = stratify_dataset(make_labeled_dataset("x", {"train": examples}, origin="x", kind=kind))
    assert Counter((*task.train, *task.dev, *task.test)) == Counter(examples)
    return task


def test_load_configured_task_leaves_test_examples_out_of_training_and_selection(tmp_path):
    def load(train, test):
        for name, indices in (("train", train), ("test", test)):
            rows = "".join(f"{'text' + ' ' * len(name)}{k},{min(k % 50, 2)}\n" for k in indices)
            (tmp_path / f"{name}.csv").write_text("text,label\n" + rows)
        return load_configured_task(FinetuneConfig(ckpt=Path(), task=str(tmp_path)))

    task = load(range(200), range(120, 220))
    assert sorted(int(item.text.split()[1]) for item in (*task.train, *task.dev)) == [*range(120)]
    counts = [int(note.split()[2]) for note in task.notes if note.startswith("left out")]
    assert sum(counts) == 80
    with pytest.raises(UserError, match="none has the label '0'"):
        load(range(200), [1, *range(0, 200, 50)])


def write_task(
    path: Path, sizes: dict[str, int], copies: int = 1, **options: Any
) -> FinetuneConfig:
    rows = [
        f"{path.stem} {name} {index},{name}\n" for name in sizes for index in range(sizes[name])
    ]
    path.write_text("text,label\n" + "".join(rows * copies))
    return FinetuneConfig(ckpt=Path(), task=str(path), **options)


def count_labels(examples: Any) -> dict[str, int]:
    return dict(Counter(example.label for example in examples))


@pytest.mark.parametrize("copies", [1, 2])
def test_stratify_keeps_rare_classes_proportions_and_duplicates(
    copies: int, tmp_path: Path
) -> None:
    task = load_configured_task(write_task(tmp_path / "x.csv", CLASS_SIZES, copies, stratify=True))
    splits = [set(split) for split in (task.train, task.dev, task.test)]
    assert list(map(count_labels, splits)) == [
        {"a": 140, "b": 70, "c": 7, "d": 1, "e": 1, "f": 1, "g": 1},
        {"a": 20, "b": 10, "c": 1, "d": 1, "e": 1},
        {"a": 40, "b": 20, "c": 2, "d": 1, "e": 1, "f": 1},
    ]
    assert [note.partition(";")[0] for note in task.split_notes] == [
        "x: no validation examples of 2 classes ('f', 'g')",
        "x: no test examples of 1 class ('g')",
        "x: too few distinct texts or documents for every split in 2 classes ('f', 'g')",
    ]


def test_unstratified_split_suggests_stratify_only_if_it_is_automatic(tmp_path: Path) -> None:
    config = write_task(tmp_path / "train.csv", CLASS_SIZES)
    assert "use --stratify" in load_configured_task(config).notes[-1]
    write_task(tmp_path / "dev.csv", {"a": 2, "b": 2})
    assert "its validation split is the test set" in " ".join(load_configured_task(config).notes)
    write_task(tmp_path / "test.csv", {"a": 2, "b": 2})
    notes = " ".join(load_configured_task(config).notes)
    assert "no test examples of 5 classes" in notes
    assert "--stratify" not in notes


def test_stratify_applies_to_validation_split_of_given_train_file_and_to_sample(
    tmp_path: Path,
) -> None:
    write_task(tmp_path / "test.csv", {"a": 5})
    config = write_task(tmp_path / "train.csv", CLASS_SIZES, stratify=True, max_train_samples=21)
    task = load_configured_task(config)
    assert count_labels(task.test) == {"a": 5}
    assert count_labels(task.dev) == {"a": 20, "b": 10, "c": 1, "d": 1, "e": 1, "f": 1}
    sample = count_labels(select_train_examples(task, config))
    assert sample == {"a": 11, "b": 5, "c": 1, "d": 1, "e": 1, "f": 1, "g": 1}
    assert "Matthews correlations are undefined" in " ".join(task.notes)


def test_automatic_split_moves_the_only_example_of_a_class_to_training(tmp_path: Path) -> None:
    config = write_task(tmp_path / "x.csv", {"a": 40})
    text = load_held_out_text(config)
    Path(config.task).write_text(Path(config.task).read_text().replace(f"{text},a", f"{text},b"))
    task = load_configured_task(config)
    assert task.labels == ("a", "b")
    assert "moved 1 example to the training split" in " ".join(task.notes)
    assert load_configured_task(dataclasses.replace(config, stratify=True)).labels == ("a", "b")


def load_held_out_text(config: FinetuneConfig) -> str:
    """Return a text of the unstratified test split, which does not depend on the labels."""
    rows = Path(config.task).read_text().splitlines()[1:]
    examples = [Example(row.partition(",")[0], str(index % 2)) for index, row in enumerate(rows)]
    return make_labeled_dataset("x", {"train": examples}, origin="x").test[0].text


def test_stratify_rejects_classes_too_small_for_a_validation_split(tmp_path: Path) -> None:
    config = write_task(tmp_path / "x.csv", dict.fromkeys("abcdefgh", 2), stratify=True)
    with pytest.raises(UserError, match="too few examples per class"):
        load_configured_task(config)


@pytest.mark.parametrize("seed", range(5))
def test_stratify_keeps_rare_labels_that_occur_together(seed: int) -> None:
    rng = np.random.default_rng(seed)
    labels: list[list[str]] = [["common"] * int(rng.random() < 0.7) for _ in range(150)]
    for name in range(15):
        for index in rng.choice(len(labels), 3, replace=False):
            labels[index].append(f"rare {name}")
    task = stratify([Example(str(i), "\n".join(names)) for i, names in enumerate(labels)], "labels")
    for split in (task.train, task.dev, task.test, sample_stratified(task, 20)):
        assert np.array(task.targets(split)).any(0).all()


def test_stratify_keeps_entity_types_and_documents_with_shared_sentences() -> None:
    examples = [
        Example(
            f"word {document}-{line}",
            "B-RARE O" if document < 3 and not line else "B-PER O",
            group=str(document),
        )
        for document in range(60)
        for line in range(3)
    ]
    examples += [Example(f"copy {index // 2}", "O O", group=str(index)) for index in range(10, 60)]
    task = stratify(examples, "tags")
    splits = (task.train, task.dev, task.test)
    assert [count_labels(split)["B-RARE O"] for split in splits] == [1, 1, 1]
    assert sum(len({example.group for example in split}) for split in splits) == 60
    assert not task.split_notes  # no held-out text is trained on


def test_stratify_spreads_regression_targets_over_quantiles() -> None:
    task = stratify([Example(str(index), str(index / 20)) for index in range(200)], "number")
    for split, size in ((task.dev, 2), (task.test, 4), (sample_stratified(task, 10), 1)):
        deciles = Counter(int(value) for value in task.targets(split))
        assert deciles == dict.fromkeys(range(10), size)
