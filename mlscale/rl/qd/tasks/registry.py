"""Lookup of built-in and custom quality-diversity tasks by name."""

from __future__ import annotations

from typing import TYPE_CHECKING

from mlscale.core.errors import make_unknown_name_error

if TYPE_CHECKING:
    from mlscale.rl.qd.run_config import RunConfig
    from mlscale.rl.qd.tasks.base import QdTask

BUILTIN_TASKS = ("arm", "sphere", "rastrigin", "quadruped")


def make_task(config: RunConfig) -> QdTask:
    """Build the task selected by `--task`.

    Raises:
        UserError: The task is unknown, or the custom function cannot be loaded.
    """
    task: QdTask
    if config.task == "arm":
        from mlscale.rl.qd.tasks.arm import ArmTask

        task = ArmTask()
    elif config.task in ("sphere", "rastrigin"):
        from mlscale.rl.qd.tasks.benchmarks import RastriginTask, SphereTask

        task = (SphereTask if config.task == "sphere" else RastriginTask)(config.genes)
    elif config.task == "quadruped":
        from mlscale.rl.qd.tasks.quadruped import QuadrupedTask

        task = QuadrupedTask(config.descriptor)
    elif ":" in config.task:
        from mlscale.rl.qd.tasks.custom import load_custom_task

        task = load_custom_task(config)
    else:
        listing = (
            f"built-in tasks: {', '.join(BUILTIN_TASKS)}; specify a custom task as module:function"
        )
        raise make_unknown_name_error("task", config.task, BUILTIN_TASKS, listing=listing)
    if config.offset is not None:
        task.offset = config.offset
    return task
