"""One job of a study: a training run in a directory of its own, as `mlscale atari train` has it.

Its records, which the study logs, are of two kinds: with `step`, a point of the learning curve;
with `outcome`, what the training run came to.
"""

from __future__ import annotations

from collections import deque
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np

from mlscale.core.config import from_dict
from mlscale.core.engine.jobs import Progress, Record
from mlscale.core.errors import MlscaleError, UserError
from mlscale.core.files import writing
from mlscale.core.results import Result
from mlscale.core.runs import Run
from mlscale.rl.dqn.atari.config import FRAME_SKIP, AtariTrainConfig
from mlscale.rl.dqn.atari.train import budget_of, run
from mlscale.rl.dqn.training.episodes import learning_curve, summarise

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence

    from numpy.typing import NDArray

PULSE_S = 1.0
"""Between two looks at how far a training run is."""
FEWEST_POINTS = 50
"""Of a learning curve; there are at most twice as many."""


class Heard:
    """Keeps what a training run says, for its job to pass on.

    Args:
        total: Frames it trains for.
    """

    def __init__(self, total: int) -> None:
        self._total = total
        self._frames, self._is_news = 0, False
        self._notes: deque[str] = deque()

    def note(self, text: str) -> None:
        """Take a note."""
        self._notes.append(text)

    def progress(self, done: float, total: float | None, text: str) -> None:
        """Take the state of the work, which may also be that of a checkpoint being loaded."""
        self._is_news = True
        if total == self._total:
            self._frames = int(done)

    def news(self) -> Iterator[Progress]:
        """Yield what was said since; nothing of a run that may hang, which must not seem alive."""
        while self._notes:
            yield Progress({"frames": self._frames, "note": self._notes.popleft()})
        if self._is_news:
            self._is_news = False
            yield Progress({"frames": self._frames})


def frames_of(config: AtariTrainConfig) -> int:
    """Return how many frames a training run takes: the last steps are taken together."""
    return budget_of(config).last_step * FRAME_SKIP


def train_job(
    payload: Mapping[str, Any], finished: Sequence[Record]
) -> Iterator[Record | Progress | None]:
    """Train one agent on one game with one seed, from its last checkpoint; see `Work`.

    Args:
        payload: config (settings of the training run) and folder (its directory).
        finished: Records of earlier attempts.

    Raises:
        UserError: The settings do not fit one another, or the run has been trained for longer.
        WorkFailed: The disk is full, or a loss became NaN or infinite.
    """
    config = from_dict(AtariTrainConfig, payload["config"], where="settings of the job")
    names: Record = {"agent": config.agent, "game": config.game, "seed": config.seed}

    # Train it; the training run yields nothing by itself
    heard = Heard(frames_of(config))
    opened = Run("atari.train", config, Path(payload["folder"]), heard)
    with ThreadPoolExecutor(1) as pool:
        training = pool.submit(_train, config, opened)
        while wait([training], PULSE_S).not_done:
            yield from heard.news()
    yield from heard.news()
    training.result()

    # Its learning curve, save for the points that are recorded, and what it came to
    recorded = {record.get("step") for record in finished}
    steps_K = curve_steps(config.steps)
    if opened.records:
        returns_K = learning_curve(opened.records, steps_K.astype(np.float64))
        for step, value in zip(steps_K.tolist(), returns_K.tolist(), strict=True):
            if step not in recorded:
                yield {**names, "step": step, "return": value}
    summary = summarise(opened.records)
    yield {
        **names,
        "outcome": "trained",
        "frames": config.frames,
        "episodes": summary["episodes"],
        "final_return": summary["final_return"],
    }


def _train(config: AtariTrainConfig, opened: Run) -> None:
    """Train in a run's directory, and leave there what the command line would leave."""
    assert opened.path is not None  # noqa: S101 - made with one
    if not opened.path.parent.is_dir():
        raise UserError(
            f"{opened.path.parent} is not there",
            "machines that share a study need a disk that all of them see, with --out on it",
        )
    with writing(opened.path):
        opened.path.mkdir(exist_ok=True)
    opened.begin()
    try:
        result = run(config, opened)
    except UserError:
        opened.withdraw()
        raise
    except Exception as error:
        partial = error.partial if isinstance(error, MlscaleError) else None
        with suppress(MlscaleError):  # a full disk: the first error tells
            opened.finish(partial or Result(study=opened.study, status="failed"))
        raise
    opened.finish(result)


def curve_steps(steps: int) -> NDArray[np.int64]:
    """Return the steps (K,) at which a learning curve is taken.

    They are multiples of a power of two, so that a run that is trained further has those of its
    longer curve already, as far as it was.

    Args:
        steps: Environment steps of the budget.
    """
    every = 1 << max(0, (steps // FEWEST_POINTS).bit_length() - 1)
    return np.arange(every, steps + 1, every)
