"""Events of encoding jobs: producing them without a worker, and reporting them as progress."""

from __future__ import annotations

import time
from collections.abc import Generator, Sequence

from mlscale.core.engine.jobs import Job, JobEvent, JobFailed, JobProgressed, JobRecorded, Progress
from mlscale.core.engine.work import make_failure_message
from mlscale.core.runs.run import Run
from mlscale.tokenize.encoding.shards import CorpusShard
from mlscale.tokenize.encoding.worker import encode_shards
from mlscale.tokenize.tokenizer.tokenizer import Tokenizer


def run_in_process(job: Job, tokenizer: Tokenizer | None) -> Generator[JobEvent]:
    """Run a job without the start-up time of a worker, yielding the events of an engine."""
    try:
        for item in encode_shards(job.payload, [], tokenizer):
            if isinstance(item, Progress):
                yield JobProgressed(job, item.values)
            else:
                yield JobRecorded(job, item)
    except Exception as error:  # noqa: BLE001 - reported as from a worker
        failure = make_failure_message(error)
        yield JobFailed(job, failure.error, failure.traceback)


class ProgressTracker:
    """Progress reporter that sums the megabytes read across all shards."""

    def __init__(self, run: Run, shards: Sequence[CorpusShard], missing: Sequence[int]) -> None:
        sizes = {index: shards[index]["size"] for index in missing}
        self._run = run
        self._sizes = sizes
        self._is_slow = False
        self._total_mb = sum(sizes.values()) / 1e6 if all(sizes.values()) else None
        self._read: dict[int, float] = {}
        self._start_s = time.monotonic()

    def update(self, event: JobEvent) -> None:
        """Update the megabytes read from a worker's progress event."""
        if isinstance(event, JobProgressed):
            self._read[int(event.values["stretch"] or 0)] = float(event.values["bytes_read"] or 0)
            if event.values["slow"] and not self._is_slow:
                self._is_slow = True
                self._run.note(
                    "this tokenizer is not known to encode words independently, so each text is "
                    "encoded whole, which is slow"
                )
        elif isinstance(event, JobRecorded):
            index = int(event.record["stretch"] or 0)
            self._read[index] = self._sizes[index]
        else:
            return
        done_mb = sum(self._read.values()) / 1e6
        rate = done_mb / max(time.monotonic() - self._start_s, 1e-3)
        self._run.reporter.progress(
            done_mb, self._total_mb, f"read {done_mb:,.0f} MB at {rate:.0f} MB/s"
        )
