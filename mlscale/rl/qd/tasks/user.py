"""A user's function as a task: module:function, from genomes to fitness and descriptors."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from mlscale.core.errors import UserError, nearest, one_line
from mlscale.core.user_code import import_user_module
from mlscale.rl.qd.cells import read_cells
from mlscale.rl.qd.tasks.base import Descriptor, Evaluated, Task

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence
    from types import ModuleType

    from torch import Tensor

    from mlscale.rl.qd.config import RunConfig

TAKES = "a function takes genomes (B, D) and returns fitness (B,) and descriptors (B, K)"


class UserFunction(Task):
    """A function of the user's own.

    Args:
        config: Says what its genomes and descriptors are.
        function: Takes genomes (B, D), returns fitness (B,) and descriptors (B, K).
        wants_tensors: Whether it takes torch tensors and not NumPy arrays.

    Raises:
        UserError: The settings do not say it.
    """

    def __init__(
        self, config: RunConfig, function: Callable[[Any], Any], *, wants_tensors: bool
    ) -> None:
        if config.genes is None:
            raise UserError(
                "--genes is required with a function of your own",
                "it is the number of a genome's genes",
            )
        low, high = config.gene_bounds
        self.name, self._function, self._wants_tensors = config.task, function, wants_tensors
        self.num_genes, self.gene_bounds = config.genes, (low, high)
        self.descriptors = _descriptors(config.cells, config.bounds)

    def evaluate(self, genomes_BD: Tensor) -> Evaluated:
        """Return what the function says.

        Raises:
            UserError: It raises, or returns something else than it should.
        """
        given = genomes_BD.clone()  # the function may write on what it is given
        try:
            found = self._function(given if self._wants_tensors else given.cpu().numpy())
        except Exception as error:
            raise UserError(f"{self.name} raised {one_line(error)}", TAKES) from error
        if not isinstance(found, tuple | list) or len(found) != 2:
            raise UserError(f"{self.name} returned {_kind(found)}, and no pair", TAKES)
        num = len(genomes_BD)
        return Evaluated(
            self._checked("fitness", found[0], (num,), genomes_BD),
            self._checked("descriptors", found[1], (num, len(self.descriptors)), genomes_BD),
        )

    def _checked(self, what: str, values: Any, shape: tuple[int, ...], like: Tensor) -> Tensor:
        """Return what the function returned as float32 of the right shape."""
        import torch

        try:
            tensor = torch.as_tensor(values, dtype=like.dtype, device=like.device).detach()
        except (TypeError, ValueError, RuntimeError) as error:
            text = f"{self.name} returned {what} that are no numbers: {one_line(error)}"
            raise UserError(text, TAKES) from None
        if tensor.shape != shape:
            raise UserError(
                f"{self.name} returned {what} of shape {tuple(tensor.shape)}, expected {shape}",
                "--genes, --cells and --bounds say how many genes and descriptors there are",
            )
        return tensor


def _kind(found: object) -> str:
    if isinstance(found, tuple | list):
        return f"{len(found)} values"
    return f"a {type(found).__name__}"


def user_function(config: RunConfig) -> UserFunction:
    """Return the function that the setting `task` names.

    Raises:
        UserError: There is none, the settings do not say what its genomes are, or nobody who may
            has said that its module can be imported.
    """
    if not config.trust:
        raise UserError(
            f"{config.task} is code that the settings name", "if you trust it, add --trust"
        )
    function, module = _find(config.task)
    wants_tensors = any(map(_is_of_torch, vars(module).values()))
    return UserFunction(config, function, wants_tensors=wants_tensors)


def _descriptors(cells: str, bounds: Sequence[float]) -> tuple[Descriptor, ...]:
    """Return the descriptors, as many as `--cells` or `--bounds` says there are."""
    pairs = list(zip(bounds[::2], bounds[1::2], strict=True))
    shape = read_cells(cells)
    num = len(pairs) if isinstance(shape, int) else len(shape)
    if isinstance(shape, int) and num == 1:
        raise UserError(
            f"--cells {cells} does not say how many descriptors there are",
            "give --bounds two numbers for each, as in 0,1,0,1",
        )
    if len(pairs) not in (1, num):
        raise UserError(
            f"--bounds has {len(pairs)} pairs of numbers for {num} descriptors",
            "give one pair for all, or one for each",
        )
    pairs = pairs * num if len(pairs) == 1 else pairs
    return tuple(Descriptor(f"descriptor {k}", *pair) for k, pair in enumerate(pairs))


def _find(name: str) -> tuple[Callable[[Any], Any], ModuleType]:
    """Return the function called module:function, and its module."""
    module_name, _, attribute = name.partition(":")
    try:
        module = import_user_module(module_name)
    except UserError:
        raise
    except (Exception, SystemExit) as error:  # a script may exit when it is imported
        raise UserError(
            f"{module_name} cannot be imported: {one_line(error)}",
            "name your function module:function, importable from here",
        ) from error
    function = getattr(module, attribute, None)
    if not callable(function):
        functions = [one for one, value in vars(module).items() if callable(value)]
        close = nearest(attribute, functions)
        raise UserError(
            f"{module_name} has no function {attribute!r}",
            f"did you mean {module_name}:{close}?" if close else TAKES,
        )
    return function, module


def _is_of_torch(value: object) -> bool:
    """Return whether something in a module is torch, or comes from it."""
    names = (getattr(value, "__module__", None), getattr(value, "__name__", None))
    return any(str(name).partition(".")[0] == "torch" for name in names)
