"""`mlscale tokenize encode`: encode a corpus to token ID files with multiple processes."""

from __future__ import annotations

import hashlib
from collections.abc import Mapping, Sequence
from contextlib import closing
from dataclasses import asdict, replace
from itertools import chain
from pathlib import Path
from typing import Any

from mlscale.core.config.serialization import to_dict
from mlscale.core.data.corpus.read import Corpus, open_configured_corpus
from mlscale.core.data.hub_models import resolve_model_path
from mlscale.core.engine.factory import make_engine
from mlscale.core.engine.jobs import Job, JobFailed, JobRecorded, WorkerLost
from mlscale.core.errors import UserError
from mlscale.core.inputs.fingerprints import ChangedInputError
from mlscale.core.report.numbers import format_count
from mlscale.core.resources.allocations import in_workers
from mlscale.core.resources.limits import get_default_num_workers
from mlscale.core.resources.size_checks import check_sizes
from mlscale.core.runs.files import find_matching_files
from mlscale.core.runs.results import Metric, Result
from mlscale.core.runs.run import Run
from mlscale.core.system.files import to_json, translate_write_errors, write_atomic
from mlscale.tokenize.encoding.config import DEFAULT_OUTPUT_STEM, EncodeConfig, NewlineMode
from mlscale.tokenize.encoding.cuts import TextCutter
from mlscale.tokenize.encoding.events import ProgressTracker, run_in_process
from mlscale.tokenize.encoding.layout import TextLayout, resolve_text_layout
from mlscale.tokenize.encoding.outputs import SHARD_FILES, append_suffix
from mlscale.tokenize.encoding.selection import check_flota_support
from mlscale.tokenize.encoding.shards import (
    CorpusShard,
    assign_shards_to_workers,
    fingerprint_corpus,
    split_into_shards,
)
from mlscale.tokenize.encoding.writing import (
    has_all_shard_parts,
    read_shard_parts,
    write_ids,
    write_parquet,
)
from mlscale.tokenize.tokenizer.config_files import find_eos_token_id
from mlscale.tokenize.tokenizer.loading import load_tokenizer
from mlscale.tokenize.tokenizer.saving import TOKENIZER_JSON
from mlscale.tokenize.tokenizer.tokenizer import Tokenizer, TokenStream

WORKER_ENTRY_POINT = "mlscale.tokenize.encoding.worker:encode_shards"
UNMERGED_SHARDS_DIR = "unfinished"
"""Directory of the encoded shards that have not been merged yet."""
SHARD_COUNT_KEYS = {
    "num_documents": "documents",
    "num_tokens": "tokens",
    "num_words": "words",
    "num_unknown": "unknown_tokens",
    "text_bytes": "text_bytes",
}
"""Maps each total in `ids.json` to the key of its count in the shard records."""


def run(config: EncodeConfig, run: Run) -> Result:
    """Encode the shards that are not finished yet, then merge all shards into one file.

    Raises:
        UserError: The input is unreadable or not text, or has changed since the run started.
        WorkFailed: The disk is full.
    """
    # Load the tokenizer first, so that unsupported options fail early.
    encoding = CorpusEncodingRun(config, run)

    # Split the corpus into shards and encode the missing ones.
    corpus = open_configured_corpus(config, run)
    shards = encoding.split_corpus(corpus)
    missing = encoding.find_missing_shards(corpus, shards)
    if missing:
        plan = encoding.compute_fingerprint(corpus, shards)
        encoding.encode(missing, shards, plan, corpus.column)

    # Sum the counts of all shards.
    totals = sum_shard_records(run.records)
    if not totals["num_documents"]:
        run.rewind(0)
        run.remove_directory(UNMERGED_SHARDS_DIR, SHARD_FILES)
        raise UserError("the corpus is empty", "pass files that contain text")
    num_replaced = sum(record.get("replaced_newlines", 0) for record in run.records)
    if num_replaced and config.line_ends == "auto":
        run.note(
            f"replaced {format_count(num_replaced, 'line break')} in text files with spaces; use "
            "--line-ends keep to pass them to the tokenizer"
        )
    metadata = {
        **totals,
        "spaces": encoding.stream,
        "flota": config.flota,
        "documents": encoding.layout.documents,
        "line_ends": _resolve_line_ends(encoding.layout, shards),
        "corpus": list(corpus.names),
        "tokenizer": encoding.describe_tokenizer(),
    }
    if encoding.eos_id is not None:
        metadata["eos_token_id"] = encoding.eos_id
    metrics = {
        "tokens": Metric(totals["num_tokens"], "tokens", 1),
        "documents": Metric(totals["num_documents"], "documents", 1),
        "words": Metric(totals["num_words"], "words and runs of punctuation", 1),
        "unknown_tokens": Metric(totals["num_unknown"], "tokens", 1),
        "text_bytes": Metric(totals["text_bytes"], "bytes", 1),
    }
    if not config.words:
        del metadata["num_words"], metrics["words"]
        metadata["words"] = False

    # Merge the shards into the output file.
    if not encoding.is_written():
        encoding.write(metadata)
    return Result(
        study=run.study,
        metrics=metrics,
        protocol={**metadata, "usage": corpus.describe_usage()},
        tables={"files": [path.as_posix() for path in encoding.get_output_paths()]},
    )


def _resolve_line_ends(layout: TextLayout, shards: Sequence[CorpusShard]) -> NewlineMode:
    """Resolve "auto" to a newline mode, unless the corpus has both text files and records."""
    mode = layout.line_ends
    is_text = {span["kind"] == "text" for shard in shards for span in shard["spans"]}
    if layout.keeps_separators and is_text == {False}:
        return "keep"
    if mode != "auto" or len(is_text) != 1:
        return mode
    return "space" if is_text.pop() else "keep"


class CorpusEncodingRun:
    """Resumable encoding of one corpus with one tokenizer.

    Attributes:
        directory: Directory of the encoded shards that have not been merged yet.
        stream: Whether whitespace tokens are kept or removed.
        layout: How text files are read.
        eos_id: ID of the token that is appended to each document, or None.
    """

    def __init__(self, config: EncodeConfig, run: Run) -> None:
        if run.path is None:
            raise ValueError("encoding requires a run directory")
        # Resolve a Hub ID once, so that all workers read the same files even if the Hub changes.
        config = replace(config, tokenizer=resolve_model_path(config.tokenizer, weights=False))
        self._config = config
        self._run = run
        self.directory: Path = run.path / UNMERGED_SHARDS_DIR
        self._target: Path = config.file or run.path / DEFAULT_OUTPUT_STEM
        self._tokenizer: Tokenizer = load_tokenizer(
            config.tokenizer, note=run.note, import_transformers=False
        )
        self.stream: TokenStream = (
            self._tokenizer.default_stream if config.spaces == "own" else config.spaces
        )
        self.layout: TextLayout = resolve_text_layout(config, self._tokenizer, self.stream)
        check_flota_support(self._tokenizer, config.flota)
        self.eos_id: int | None = self._find_eos_id()

    def _find_eos_id(self) -> int | None:
        config = self._config
        if not config.append_eos:
            if config.eos_token is not None:
                raise UserError("--eos-token requires --append-eos", "add --append-eos")
            return None
        directory = config.tokenizer if config.tokenizer.is_dir() else config.tokenizer.parent
        eos_id = find_eos_token_id(self._tokenizer, directory, config.eos_token)
        if config.eos_token is None:
            token = self._tokenizer.id_to_token(eos_id)
            self._run.note(f"appending {token} (ID {eos_id}) to each document")
        return eos_id

    def split_corpus(self, corpus: Corpus) -> list[CorpusShard]:
        """Split a corpus into shards that can be encoded independently."""
        shard_bytes = int(self._config.stretch_mb * 1e6)
        has_large_file = any(path.stat().st_size > shard_bytes for path in corpus.paths)
        needs_cuts = self.layout.joins_documents and has_large_file
        cutter = TextCutter(self._tokenizer) if needs_cuts else None
        return split_into_shards(corpus, self.layout, shard_bytes, cutter)

    def compute_fingerprint(
        self, corpus: Corpus, shards: Sequence[CorpusShard], *, with_times: bool = False
    ) -> str:
        """Compute a fingerprint of the corpus and tokenizer, to detect changes on resume.

        Its suffixes name the layout of the shards, and the way in which the tokenizer is loaded.
        """
        inputs = [
            fingerprint_corpus(corpus, with_times=with_times),
            self.describe_tokenizer()["sha256"],
        ]
        if self.eos_id is not None:
            inputs.append(self.eos_id)
        plan = hashlib.sha256(to_json(inputs).encode()).hexdigest()[:16]
        if any(len(shard["spans"]) != 1 for shard in shards):
            plan = f"{plan}-together"
        tokenizer = self._tokenizer
        if tokenizer.is_edited:
            keeps_file_ids = self.stream == "kept" and tokenizer.spaces != "removed"
            return f"{plan}-as-written" if keeps_file_ids else f"{plan}-edited"
        if tokenizer.path is None or tokenizer.path.name != TOKENIZER_JSON:
            return plan
        return f"{plan}-as-written"

    @property
    def _layout_name(self) -> str:
        return " ".join(f"{name}={value}" for name, value in asdict(self.layout).items())

    def describe_tokenizer(self) -> dict[str, Any]:
        """Return the tokenizer's name, SHA-256 hash and vocabulary size."""
        path = self._tokenizer.path
        if path is None:  # converted from several files
            content = self._tokenizer.backend.to_str().encode()
        else:
            content = (path / TOKENIZER_JSON if path.is_dir() else path).read_bytes()
        return {
            "name": self._tokenizer.name,
            "sha256": hashlib.sha256(content).hexdigest(),
            "vocabulary_size": max(self._tokenizer.vocabulary.values()) + 1,
        }

    def find_missing_shards(self, corpus: Corpus, shards: Sequence[CorpusShard]) -> list[int]:
        """Return the indices of the shards that still need to be encoded.

        Raises:
            UserError: Finished shards were encoded from a different corpus or tokenizer.
        """
        run = self._run
        has_text = any(span["kind"] == "text" for shard in shards for span in shard["spans"])
        is_exact = has_text and self.layout.line_ends == "exact"
        if is_exact and any(record.get("layout") != self._layout_name for record in run.records):
            run.note("the finished shards treat newlines differently, so they are encoded again")
            run.rewind(0)
        # The manifest compares the content. Shards of 0.7.0 or earlier also identify the times.
        plans = [self.compute_fingerprint(corpus, shards, with_times=x) for x in (False, True)]
        if any(record["plan"] not in plans for record in run.records):
            raise ChangedInputError(
                "the corpus or the tokenizer has changed since this run started",
                "start a new run with --out DIR",
            )
        finished_shards = {record["stretch"] for record in run.records}
        is_complete = len(finished_shards) == len(shards) and self.is_written()
        parts_exist = (
            has_all_shard_parts(self.directory, record["stretch"], record["files"])
            for record in run.records
        )
        if not is_complete and not all(parts_exist):
            run.rewind(0)
            finished_shards = set()
        if finished_shards:
            run.note(f"{len(finished_shards)} of {len(shards)} shards are already encoded")
        return [index for index in range(len(shards)) if index not in finished_shards]

    def encode(
        self, missing: list[int], shards: Sequence[CorpusShard], plan: str, column: str
    ) -> None:
        """Encode the text column of the given shards, in this process or in several workers."""
        check_sizes(
            self._config,
            lambda sizes: in_workers([], min(sizes.workers or 1, len(missing)), "workers"),
        )
        num_workers = min(self._config.workers or get_default_num_workers(1), len(missing))
        tokenizer = self._get_worker_tokenizer_path()
        jobs = [
            Job(
                f"from shard {group[0]}",
                {
                    "config": to_dict(
                        replace(self._config, tokenizer=tokenizer, text_column=column)
                    ),
                    "stream": self.stream,
                    "layout": asdict(self.layout),
                    "eos_id": self.eos_id,
                    "folder": str(self.directory.absolute()),
                    "shards": [(index, shards[index]) for index in group],
                },
            )
            for group in assign_shards_to_workers(missing, shards, num_workers)
        ]
        if len(jobs) > 1:
            events = make_engine(num_workers=len(jobs)).run(WORKER_ENTRY_POINT, jobs, {})
        else:  # a serialized backend is loaded again, to round its scores as in a worker
            is_serialized = tokenizer.parent == self.directory.absolute()
            events = run_in_process(jobs[0], None if is_serialized else self._tokenizer)
        progress = ProgressTracker(self._run, shards, missing)
        with closing(events):
            for event in events:
                if isinstance(event, JobRecorded):
                    self._run.log({**event.record, "plan": plan, "layout": self._layout_name})
                elif isinstance(event, WorkerLost):
                    self._run.note(
                        f"a worker process {event.reason}; a new one is taking over its shards"
                    )
                elif isinstance(event, JobFailed):
                    if not self._run.records:
                        self._run.remove_directory(UNMERGED_SHARDS_DIR, SHARD_FILES)
                    raise event.error
                progress.update(event)

    def _get_worker_tokenizer_path(self) -> Path:
        """Return the path from which the workers load the tokenizer.

        A backend built by Transformers is serialized, so that workers need not import it.
        """
        backend = self._tokenizer.backend
        path = self._tokenizer.path
        if path is not None and path.name == TOKENIZER_JSON:
            return path.absolute()
        is_single = bool(self._tokenizer.facts) or not self._config.tokenizer.is_dir()
        if is_single or backend.encode_special_tokens:  # this setting is not serialized
            return self._config.tokenizer
        file = self.directory.absolute() / "backend.json"
        with translate_write_errors(file):
            self.directory.mkdir(parents=True, exist_ok=True)
        write_atomic(file, backend.to_str())
        return file

    def get_output_paths(self) -> list[Path]:
        """Return the output paths, with the ID file first and the last-written file last."""
        if self._config.format == "parquet":
            return [append_suffix(self._target, ".parquet")]
        return [append_suffix(self._target, ".bin"), append_suffix(self._target, ".json")]

    def is_written(self) -> bool:
        """Return whether the shards have been merged into the final output."""
        has_shards = bool(find_matching_files(self.directory.parent, SHARD_FILES))
        return self.get_output_paths()[-1].is_file() and not has_shards

    def write(self, metadata: dict[str, Any]) -> None:
        """Merge all shards into the output file and delete them."""
        write = write_parquet if self._config.format == "parquet" else write_ids
        in_order = sorted(self._run.records, key=lambda record: record["stretch"])
        parts = (
            read_shard_parts(self.directory, record["stretch"], record["files"])
            for record in in_order
        )
        write(self._target, chain.from_iterable(parts), metadata)
        self._run.remove_directory(UNMERGED_SHARDS_DIR, SHARD_FILES)


def sum_shard_records(records: Sequence[Mapping[str, Any]]) -> dict[str, Any]:
    """Sum the counts of all shards, and combine their text hashes in shard order."""
    in_order = sorted(records, key=lambda record: record["stretch"])
    digest = hashlib.sha256("".join(record["text_sha256"] for record in in_order).encode())
    sums = {
        name: sum(int(record[key]) for record in in_order) for name, key in SHARD_COUNT_KEYS.items()
    }
    return {**sums, "text_sha256": digest.hexdigest()}
