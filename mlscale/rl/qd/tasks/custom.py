"""Custom quality-diversity tasks, given as `module:function`."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from mlscale.core.errors import UserError, find_closest_match, summarize_error
from mlscale.core.user_code import import_user_module
from mlscale.rl.qd.cells import parse_cells
from mlscale.rl.qd.tasks.base import BehaviorDescriptor, QdTask, TaskEvaluation

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence
    from types import ModuleType

    from torch import Tensor

    from mlscale.rl.qd.run_config import RunConfig

TASK_SIGNATURE_HINT = (
    "the function must take genomes (B, D) and return fitness (B,) and descriptors (B, K)"
)


class CustomTask(QdTask):
    """Task that wraps a user-supplied evaluation function.

    Args:
        config: Provides the genome length, gene bounds and descriptor bounds.
        function: Maps genomes (B, D) to fitness (B,) and descriptors (B, K).
        wants_tensors: Whether to pass torch tensors instead of NumPy arrays.

    Raises:
        UserError: `--genes` is missing, or `--cells` and `--bounds` are inconsistent.
    """

    def __init__(
        self, config: RunConfig, function: Callable[[Any], Any], *, wants_tensors: bool
    ) -> None:
        if config.genes is None:
            raise UserError(
                "--genes is required for a custom task",
                "set it to the genome length that the function expects",
            )
        low, high = config.gene_bounds
        self.name, self._function, self._wants_tensors = config.task, function, wants_tensors
        self.num_genes, self.gene_bounds = config.genes, (low, high)
        self.descriptors = _build_descriptors(config.cells, config.bounds)

    def evaluate(self, genomes_BD: Tensor) -> TaskEvaluation:
        """Call the custom function and validate its output.

        Raises:
            UserError: The function raises, or returns values of the wrong type or shape.
        """
        inputs = genomes_BD.clone()  # the function may modify its input in place
        try:
            output = self._function(inputs if self._wants_tensors else inputs.cpu().numpy())
        except Exception as error:
            raise UserError(
                f"{self.name} raised {summarize_error(error)}", TASK_SIGNATURE_HINT
            ) from error
        if not isinstance(output, tuple | list) or len(output) != 2:
            raise UserError(
                f"{self.name} returned {_describe_output(output)}; expected a (fitness, "
                "descriptors) pair",
                TASK_SIGNATURE_HINT,
            )
        num = len(genomes_BD)
        return TaskEvaluation(
            self._to_tensor("fitness", output[0], (num,), genomes_BD),
            self._to_tensor("descriptors", output[1], (num, len(self.descriptors)), genomes_BD),
        )

    def _to_tensor(self, label: str, values: Any, shape: tuple[int, ...], like: Tensor) -> Tensor:
        """Convert one output of the custom function to a float32 tensor and check its shape."""
        import torch

        try:
            tensor = torch.as_tensor(values, dtype=like.dtype, device=like.device).detach()
        except (TypeError, ValueError, RuntimeError) as error:
            text = f"{self.name} returned non-numeric {label}: {summarize_error(error)}"
            raise UserError(text, TASK_SIGNATURE_HINT) from None
        if tensor.shape != shape:
            raise UserError(
                f"{self.name} returned {label} of shape {tuple(tensor.shape)}, expected {shape}",
                "check that --genes, --cells and --bounds match the function's dimensions",
            )
        return tensor


def _describe_output(output: object) -> str:
    if isinstance(output, tuple | list):
        return f"{len(output)} values"
    return f"a {type(output).__name__}"


def load_custom_task(config: RunConfig) -> CustomTask:
    """Import the function named by `--task module:function` and wrap it as a task.

    Raises:
        UserError: The import is not trusted, the function is not found, or `--genes` is missing.
    """
    if not config.trust:
        raise UserError(
            f"the config names custom code ({config.task}), which is not imported by default",
            "if you trust it, add --trust",
        )
    function, module = _import_function(config.task)
    wants_tensors = any(map(_comes_from_torch, vars(module).values()))
    return CustomTask(config, function, wants_tensors=wants_tensors)


def _build_descriptors(cells: str, bounds: Sequence[float]) -> tuple[BehaviorDescriptor, ...]:
    """Build a custom task's descriptors, inferring their number from `--cells` or `--bounds`."""
    pairs = list(zip(bounds[::2], bounds[1::2], strict=True))
    shape = parse_cells(cells)
    num = len(pairs) if isinstance(shape, int) else len(shape)
    if isinstance(shape, int) and num == 1:
        raise UserError(
            f"cannot infer the number of descriptors from --cells {cells}",
            "pass one LOW,HIGH pair per descriptor to --bounds, e.g. 0,1,0,1",
        )
    if len(pairs) not in (1, num):
        raise UserError(
            f"--bounds has {len(pairs)} LOW,HIGH pairs for {num} descriptors",
            "give one pair for all descriptors, or one pair per descriptor",
        )
    pairs = pairs * num if len(pairs) == 1 else pairs
    return tuple(BehaviorDescriptor(f"descriptor {k}", *pair) for k, pair in enumerate(pairs))


def _import_function(name: str) -> tuple[Callable[[Any], Any], ModuleType]:
    """Import `module:function` and return the function and its module."""
    module_name, _, attribute = name.partition(":")
    try:
        module = import_user_module(module_name)
    except UserError:
        raise
    except (Exception, SystemExit) as error:  # a script may exit when it is imported
        raise UserError(
            f"cannot import {module_name}: {summarize_error(error)}",
            "use --task module:function with a module that is importable from the current "
            "directory",
        ) from error
    function = getattr(module, attribute, None)
    if not callable(function):
        functions = [key for key, value in vars(module).items() if callable(value)]
        close = find_closest_match(attribute, functions)
        raise UserError(
            f"{module_name} has no function {attribute!r}",
            f"did you mean {module_name}:{close}?" if close else TASK_SIGNATURE_HINT,
        )
    return function, module


def _comes_from_torch(value: object) -> bool:
    """Return whether a module attribute is a torch module or an object defined in torch."""
    names = (getattr(value, "__module__", None), getattr(value, "__name__", None))
    return any(str(name).partition(".")[0] == "torch" for name in names)
