"""`mlscale tokenize encode`: from texts to ids on disk, by as many processes as there are cores."""

from __future__ import annotations

import hashlib
import shutil
import time
from contextlib import closing
from dataclasses import replace
from itertools import chain
from typing import TYPE_CHECKING, Any

from mlscale.core.config import to_dict
from mlscale.core.data.hub_models import local_model
from mlscale.core.engine.jobs import Failed, Job, Lost, Progressed, Recorded
from mlscale.core.engine.make import make_engine
from mlscale.core.environment import default_workers
from mlscale.core.errors import UserError
from mlscale.core.files import to_json, write_atomic, writing
from mlscale.core.results import Metric, Result
from mlscale.tokenize.corpus.read import corpus_of
from mlscale.tokenize.encoding.choose import TextCoder, coder_for
from mlscale.tokenize.encoding.config import FILE_NAME
from mlscale.tokenize.encoding.shards import divide, fingerprint, shared_out
from mlscale.tokenize.encoding.writing import beside, has_parts, read_parts, write_ids, write_table
from mlscale.tokenize.tokenizer.loading import load_tokenizer
from mlscale.tokenize.tokenizer.saving import JSON_NAME

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence
    from pathlib import Path

    from mlscale.core.engine.jobs import Event
    from mlscale.core.runs import Run
    from mlscale.tokenize.corpus.read import Corpus
    from mlscale.tokenize.encoding.config import EncodeConfig
    from mlscale.tokenize.encoding.shards import Shard
    from mlscale.tokenize.tokenizer.tokenizer import Stream, Tokenizer

WORK = "mlscale.tokenize.encoding.work:encode_shards"
UNFINISHED = "unfinished"
"""Folder of what was encoded and is not put together yet."""
COUNTED = {
    "num_documents": "documents",
    "num_tokens": "tokens",
    "num_words": "words",
    "num_unknown": "unknown_tokens",
    "text_bytes": "text_bytes",
}
"""What `ids.json` calls the counts of shards' records."""


def run(config: EncodeConfig, run: Run) -> Result:
    """Encode the shards that are missing, and put all together.

    Raises:
        UserError: Something cannot be read or is no text, or has changed since the run began.
        WorkFailed: The disk is full.
    """
    # Load the tokenizer; what it cannot do is refused here.
    encoding = Encoding(config, run)

    # Divide the corpus into shards, and encode those that this run has not yet.
    corpus = corpus_of(config, run)
    shards = divide(corpus, config.documents, int(config.stretch_mb * 1e6))
    plan = encoding.plan(corpus, shards)
    missing = encoding.missing(shards, plan)
    if missing:
        encoding.encode(missing, shards, plan)

    # Sum up what every process counted.
    totals = totals_of(run.records)
    if not totals["num_documents"]:
        run.rewind(0)
        shutil.rmtree(encoding.folder, ignore_errors=True)
        raise UserError("the corpus is empty", "give files that have text")
    facts = {
        **totals,
        "spaces": encoding.stream,
        "flota": config.flota,
        "documents": config.documents,
        "line_ends": config.line_ends,
        "corpus": list(corpus.names),
        "tokenizer": encoding.about_tokenizer(),
    }

    # Put the ids of all shards together in one file.
    if not encoding.is_written():
        encoding.write(facts)
    return Result(
        study=run.study,
        metrics={
            "tokens": Metric(totals["num_tokens"], "tokens", 1),
            "documents": Metric(totals["num_documents"], "documents", 1),
            "words": Metric(totals["num_words"], "words and runs of punctuation", 1),
            "unknown_tokens": Metric(totals["num_unknown"], "tokens", 1),
            "text_bytes": Metric(totals["text_bytes"], "bytes", 1),
        },
        protocol=facts,
        tables={"files": [str(path) for path in encoding.files()]},
    )


class Encoding:
    """One corpus encoded by one tokenizer.

    Attributes:
        folder: Of what was encoded and is not put together yet.
        stream: With the tokens of spaces or without.
    """

    def __init__(self, config: EncodeConfig, run: Run) -> None:
        if run.path is None:
            raise ValueError("ids need a directory")
        # every process then reads the same files, whatever the hub has by that time
        config = replace(config, tokenizer=local_model(config.tokenizer, weights=False))
        self._config, self._run = config, run
        self.folder: Path = run.path / UNFINISHED
        self._target: Path = config.file or run.path / FILE_NAME
        self._tokenizer: Tokenizer = load_tokenizer(config.tokenizer, note=run.note)
        self.stream: Stream = (
            self._tokenizer.own_stream if config.spaces == "own" else config.spaces
        )
        coder = coder_for(self._tokenizer, self.stream, max_pieces=config.flota)  # or refuses
        if isinstance(coder, TextCoder):
            run.note("pieces may lie across spaces: each text is encoded as a whole, which is slow")

    def plan(self, corpus: Corpus, shards: Sequence[Shard]) -> str:
        """Return what is equal as long as neither texts nor tokenizer change.

        Earlier versions had every file in a shard of its own: what they began starts anew.
        """
        seen = to_json([fingerprint(corpus), self.about_tokenizer()["sha256"]])
        plan = hashlib.sha256(seen.encode()).hexdigest()[:16]
        if any(len(shard["spans"]) != 1 for shard in shards):
            if self._has_records_of(plan):
                self._run.rewind(0)
            plan = f"{plan}-together"
        if not self._reads_tokenizer_json():
            return plan
        if self._has_records_of(plan):
            if self.is_written() and self._matches_auto_tokenizer():
                return plan
            self._run.note(
                "an earlier version encoded this output with AutoTokenizer, whose token IDs may "
                "differ from those of tokenizer.json: encoding again from the start"
            )
            self._run.rewind(0)
        return f"{plan}-as-written"

    def _has_records_of(self, plan: str) -> bool:
        records = self._run.records
        return bool(records) and all(record["plan"] == plan for record in records)

    def _reads_tokenizer_json(self) -> bool:
        """Return whether this is a tokenizer that earlier versions loaded with `AutoTokenizer`."""
        path = self._tokenizer.path
        return path is not None and path.name == JSON_NAME

    def _matches_auto_tokenizer(self) -> bool:
        return load_tokenizer(self._config.tokenizer, legacy=True).path == self._tokenizer.path

    def about_tokenizer(self) -> dict[str, Any]:
        """Return the name, hash and size of the tokenizer."""
        path = self._tokenizer.path
        if path is None:  # made of several files
            content = self._tokenizer.backend.to_str().encode()
        else:
            content = (path / JSON_NAME if path.is_dir() else path).read_bytes()
        return {
            "name": self._tokenizer.name,
            "sha256": hashlib.sha256(content).hexdigest(),
            "vocabulary_size": max(self._tokenizer.vocabulary.values()) + 1,
        }

    def missing(self, shards: Sequence[Shard], plan: str) -> list[int]:
        """Return the shards that are yet to be encoded.

        Raises:
            UserError: Others were encoded of another text.
        """
        run = self._run
        if any(record["plan"] != plan for record in run.records):
            raise UserError(
                "the corpus or the tokeniser has changed since this run began",
                "start another with --out",
            )
        done = {record["stretch"] for record in run.records}
        whole = len(done) == len(shards) and self.is_written()
        left = (has_parts(self.folder, one["stretch"], one["files"]) for one in run.records)
        if not whole and not all(left):
            run.rewind(0)
            done = set()
        if done:
            run.note(f"{len(done)} of {len(shards)} shards are encoded already")
        return [number for number in range(len(shards)) if number not in done]

    def encode(self, missing: list[int], shards: Sequence[Shard], plan: str) -> None:
        """Encode shards, shared out among processes."""
        num_workers = self._config.workers or default_workers(1)
        tokenizer = self._handed_over()
        jobs = [
            Job(
                f"from shard {share[0]}",
                {
                    "config": to_dict(replace(self._config, tokenizer=tokenizer)),
                    "stream": self.stream,
                    "folder": str(self.folder.absolute()),
                    "shards": [(one, shards[one]) for one in share],
                },
            )
            for share in shared_out(missing, shards, num_workers)
        ]
        engine = make_engine(num_workers=len(jobs))
        progress = _Progress(self._run, shards, missing)
        with closing(engine.run(WORK, jobs, {})) as events:
            for event in events:
                if isinstance(event, Recorded):
                    self._run.log({**event.record, "plan": plan})
                elif isinstance(event, Lost):
                    self._run.note(f"a process {event.reason}; another one takes over")
                elif isinstance(event, Failed):
                    if not self._run.records:
                        shutil.rmtree(self.folder, ignore_errors=True)
                    raise event.error
                progress.take(event)

    def _handed_over(self) -> Path:
        """Return the path from which the workers load the tokenizer.

        A backend built by Transformers is serialized, so that workers need not import it.
        """
        backend = self._tokenizer.backend
        if self._tokenizer.path is not None and self._reads_tokenizer_json():
            return self._tokenizer.path.absolute()
        is_single = bool(self._tokenizer.facts) or not self._config.tokenizer.is_dir()
        if is_single or backend.encode_special_tokens:  # which is not serialized
            return self._config.tokenizer
        file = self.folder.absolute() / "backend.json"
        with writing(file):
            self.folder.mkdir(parents=True, exist_ok=True)
        write_atomic(file, backend.to_str())
        return file

    def files(self) -> list[Path]:
        """Return the file of ids first, and that which is written last."""
        if self._config.format == "parquet":
            return [beside(self._target, ".parquet")]
        return [beside(self._target, ".bin"), beside(self._target, ".json")]

    def is_written(self) -> bool:
        """Say whether all is put together."""
        return self.files()[-1].is_file() and not self.folder.exists()

    def write(self, facts: dict[str, Any]) -> None:
        """Put all shards together and remove them."""
        write = write_table if self._config.format == "parquet" else write_ids
        in_order = sorted(self._run.records, key=lambda record: record["stretch"])
        parts = (read_parts(self.folder, one["stretch"], one["files"]) for one in in_order)
        write(self._target, chain.from_iterable(parts), facts)
        shutil.rmtree(self.folder)


class _Progress:
    """Tells the reporter how many megabytes are read, of all shards together."""

    def __init__(self, run: Run, shards: Sequence[Shard], missing: Sequence[int]) -> None:
        sizes = {number: shards[number]["size"] for number in missing}
        self._reporter, self._sizes = run.reporter, sizes
        self._total_mb = sum(sizes.values()) / 1e6 if all(sizes.values()) else None
        self._read: dict[int, float] = {}
        self._began_s = time.monotonic()

    def take(self, event: Event) -> None:
        """Take in an event of the engine."""
        if isinstance(event, Progressed):
            self._read[int(event.values["stretch"] or 0)] = float(event.values["bytes_read"] or 0)
        elif isinstance(event, Recorded):
            number = int(event.record["stretch"] or 0)
            self._read[number] = self._sizes[number]
        else:
            return
        done_mb = sum(self._read.values()) / 1e6
        rate = done_mb / max(time.monotonic() - self._began_s, 1e-3)
        self._reporter.progress(done_mb, self._total_mb, f"MB read, {rate:.0f} MB/s")


def totals_of(records: Sequence[Mapping[str, Any]]) -> dict[str, Any]:
    """Return the sums over shards, and a hash that is equal for equal documents in equal shards."""
    in_order = sorted(records, key=lambda record: record["stretch"])
    digest = hashlib.sha256("".join(one["text_sha256"] for one in in_order).encode())
    sums = {name: sum(int(one[key]) for one in in_order) for name, key in COUNTED.items()}
    return {**sums, "text_sha256": digest.hexdigest()}
