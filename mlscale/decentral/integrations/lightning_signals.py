"""Handle SLURM's requeue signal and SIGTERM in Lightning at a step that all ranks agree on.

Lightning saves or broadcasts inside its signal handlers, which works under DDP only because the
ranks are never more than a step apart.
"""

from __future__ import annotations

import signal
from collections.abc import Callable
from contextlib import ExitStack
from importlib import import_module
from types import FrameType
from typing import Any

from mlscale.core.system.overrides import override_attribute
from mlscale.decentral.integrations.common_step import CommonStep
from mlscale.decentral.integrations.replica import Replica


class DeferredSignals:
    """Replaces the handlers that a `Trainer` is about to register.

    Args:
        trainer: The trainer.
        scope: Restores the handlers.
        end_training: Leaves the mean in the module, before SIGTERM ends the run.
    """

    def __init__(self, trainer: Any, scope: ExitStack, end_training: Callable[[], None]) -> None:
        self._trainer = trainer
        self._end_training = end_training
        self._connector = connector = trainer._signal_connector
        self._requeue_now = connector._slurm_sigusr_handler_fn
        self._is_requeue_requested = self._is_exit_requested = False
        handlers = {
            "_slurm_sigusr_handler_fn": self._request_requeue,
            "_sigterm_notifier_fn": self._request_exit,
        }
        for name, handler in handlers.items():
            scope.enter_context(override_attribute(connector, name, handler))
        # Lightning would also broadcast a SIGTERM flag before every batch.
        loop = trainer.fit_loop.epoch_loop
        scope.enter_context(override_attribute(loop, "_broadcast_sigterm_tensor", lambda: None))

    def _request_requeue(self, _number: int, _frame: FrameType | None) -> None:
        self._is_requeue_requested = True

    def _request_exit(self, number: int, _frame: FrameType | None) -> None:
        launcher = self._trainer.strategy.launcher
        if launcher is not None and not self._is_exit_requested:
            launcher.kill(number)  # passes the signal on to the ranks that this one has started
        self._is_exit_requested = True

    def connect(self, replica: Replica, scope: ExitStack) -> None:
        """Handle the requests after each optimizer step and its validation, until `scope` ends."""
        requeue = CommonStep(replica.calls, "requeue", lambda: self._is_requeue_requested)
        scope.callback(requeue.release)
        stop = CommonStep(replica.calls, "exit", lambda: self._is_exit_requested)
        scope.callback(stop.release)
        loop = self._trainer.fit_loop.epoch_loop
        end_batch = loop.on_advance_end

        def end_batch_and_handle_requests(*args: Any, **kwargs: Any) -> None:
            end_batch(*args, **kwargs)
            if not loop._should_accumulate():  # A checkpoint has no gradients.
                requeue.run_if_due(self._requeue)
                stop.run_if_due(self._exit)

        scope.enter_context(
            override_attribute(loop, "on_advance_end", end_batch_and_handle_requests)
        )

    def _requeue(self) -> None:
        self._requeue_now(signal.SIGUSR1, None)
        self._is_requeue_requested = False

    def _exit(self) -> None:
        self._end_training()
        self._connector.received_sigterm = True
        package = type(self._connector).__module__.partition(".trainer.")[0]
        raise import_module(f"{package}.utilities.exceptions").SIGTERMException
