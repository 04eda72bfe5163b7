"""An engine that runs jobs one after the other in the test's own process."""

from mlscale.core.engine.attempts import JobAttempts, create_job_attempts
from mlscale.core.engine.job_files import split_into_chunks
from mlscale.core.engine.jobs import JobFiles
from mlscale.core.engine.work import JobDoneMessage, load_work_function, run_job


class InlineEngine:
    """Assigns the device and transfers files as the real engines do. A job's errors propagate."""

    is_remote = False

    def __init__(self, device="cpu"):
        self.device = device

    def run(self, work, jobs, finished):
        for job in jobs:
            attempts = JobAttempts(job, finished.get(job.key, ()), max_attempts=1)
            attempts.start_attempt((self.device,))
            for item in load_work_function(work)(attempts.job.payload, list(attempts.records)):
                for message in split_into_chunks(item) if isinstance(item, JobFiles) else [item]:
                    if event := attempts.handle_message(message):
                        yield event
            yield attempts.handle_message(JobDoneMessage())


def run_in_process(engine, work, jobs, finished):
    """Replace `LocalEngine.run`, to skip the startup of worker processes."""
    for attempts in create_job_attempts(jobs, finished, engine.max_attempts):
        attempts.start_attempt(("cpu",) if engine.device else ())
        payload, records = attempts.job.payload, list(attempts.records)
        for message in run_job(work, payload, records, engine.threads_per_worker):
            if (event := attempts.handle_message(message)) is not None:
                yield event
