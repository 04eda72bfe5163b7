"""`mlscale tokenize train`: from a corpus to the folders of tokenizers."""

from __future__ import annotations

import itertools
from pathlib import PurePath
from typing import TYPE_CHECKING, Any

from mlscale.core.errors import UserError
from mlscale.core.results import Metric, Result
from mlscale.tokenize.tokenizer.saving import OURS, files_of, is_whole
from mlscale.tokenize.tokenizer.variants import Variant
from mlscale.tokenize.train.training import train_all, trainings_of
from mlscale.tokenize.train.words import common_alphabet, read_words

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

    from mlscale.core.runs import Run
    from mlscale.tokenize.train.config import TrainConfig, VocabularyConfig
    from mlscale.tokenize.train.training import Trained

FILES = ("tokenizer.json", "tokenizer_config.json", OURS)


def run(config: TrainConfig, run: Run) -> Result:
    """Train the vocabularies that are missing and write each as a folder.

    Raises:
        UserError: The corpus cannot be read or is empty, or the vocabulary has no room.
        WorkFailed: A trainer gave up, or the disk is full.
    """
    # Read the corpus: all that trainers need is each word and its count.
    corpus, words = read_words(config, run)
    source = corpus.source().to_json()

    # Leave out what an earlier process of this run finished, and train once what is the same.
    variants = variants_of(config, config.models, config.treatments)
    folders = {one: "." if len(variants) == 1 else name_of(one) for one in variants}
    finished = _finished(run, folders, source["sha256"])
    missing = [one for one in trainings_of(variants) if not finished.issuperset(one.variants)]

    def tell(done: int, seconds: float) -> None:
        run.reporter.progress(done, len(missing), f"vocabularies trained in {seconds:.0f} s")

    # Train, and write each vocabulary as soon as it is there.
    alphabet = common_alphabet(config, run, words)
    for found in train_all(missing, words, config.vocab_size, alphabet, tell):
        _write(found, folders, source, run)
        trained_as = name_of(found.training.source)
        num_pieces = len(found.vocabularies[found.training.variants[-1]].pieces)
        if num_pieces < config.vocab_size:
            run.note(
                f"{trained_as}: the corpus gives {num_pieces:,} pieces, not {config.vocab_size:,}"
            )

    rows = {record["name"]: record for record in run.records}
    return Result(
        study=run.study,
        metrics={
            "corpus_bytes": Metric(corpus.num_bytes, "bytes", 1),
            "corpus_words": Metric(words.num_chunks(), "words between whitespace", 1),
        },
        protocol={"corpus": source},
        tables={"vocabularies": [rows[name_of(one)] for one in variants]},
    )


def variants_of(
    config: VocabularyConfig, models: Iterable[str], treatments: Iterable[str]
) -> list[Variant]:
    """Return each model with each treatment of spaces, on characters or bytes as settings say."""
    return [
        Variant(
            model=model,  # type: ignore[arg-type]
            spaces=spaces,  # type: ignore[arg-type]
            byte_level=config.byte_level,
            normalise=config.normalise,
        )
        for model, spaces in itertools.product(dict.fromkeys(models), treatments)
    ]


def name_of(variant: Variant) -> str:
    """Return what a variant's folder is called."""
    return f"{variant.model}-{variant.spaces}"


def _finished(run: Run, folders: Mapping[Variant, str], corpus_sha256: str) -> set[Variant]:
    """Return the variants that an earlier process of this run left whole.

    Raises:
        UserError: They are of another corpus.
    """
    records = {record["name"]: record for record in run.records}
    found = {
        one: records[name_of(one)]
        for one, folder in folders.items()
        if run.path is not None
        and name_of(one) in records
        and is_whole(run.path / folder, records[name_of(one)]["sha256"])
    }
    if any(record["corpus_sha256"] != corpus_sha256 for record in found.values()):
        raise UserError(
            "the corpus has changed since this run began", "start another with --out DIR"
        )
    for one in found:
        run.artifacts += [_path_of(folders[one], file) for file in FILES]
    if found:
        run.note(f"finished already: {', '.join(map(name_of, found))}")
    return set(found)


def _write(
    found: Trained, folders: Mapping[Variant, str], source: dict[str, Any], run: Run
) -> None:
    """Write the vocabularies of a training, and a record of each."""
    for variant, vocabulary in found.vocabularies.items():
        for file, content in files_of(variant, vocabulary, corpus=source).items():
            run.write(_path_of(folders[variant], file), content)
        run.log(
            {
                "name": name_of(variant),
                "model": variant.model,
                "spaces": variant.spaces,
                "pieces": len(vocabulary.pieces),
                "lossless": variant.is_lossless,
                "sha256": vocabulary.sha256(),
                "folder": folders[variant],
                "training_s": round(found.took_s, 3),
                "trained_as": name_of(found.training.source),
                "corpus_sha256": source["sha256"],
            }
        )


def _path_of(folder: str, file: str) -> str:
    """Return the path of a file, from the run's directory on."""
    return (PurePath(folder) / file).as_posix()
