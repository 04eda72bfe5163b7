"""Inert placeholders for the objects that training checkpoints store next to their weights.

`torch.load(weights_only=True)` rejects a file that refers to any class it does not know, such as
an `argparse.Namespace`, a config dataclass or a NumPy scalar. Registering a placeholder under each
such name lets the file load without importing or running anything that it names.

A pickle restores a plain instance by calling `__new__` and setting its attributes, which a
placeholder imitates. A pickle that *calls* a name is asking to run code: that is rejected unless
the name is a known constructor of plain data.
"""

from __future__ import annotations

import argparse
import pickle
import re
from collections import OrderedDict
from typing import Any, ClassVar

DATA_CONSTRUCTOR_PATTERN = re.compile(
    r"(?:builtins|__builtin__)\.(?:dict|list|tuple|frozenset|bytes|slice|x?range)"
    r"|argparse\.Namespace|types\.SimpleNamespace|collections\.(?:defaultdict|deque)"
    r"|numpy\.(?:dtype|ndarray|_?core\.multiarray\.(?:scalar|_reconstruct))"
    r"|numpy\.random\.(?:_pickle\.__\w+_ctor|bit_generator\.__pyx_unpickle_SeedSequence)"
    r"|pathlib\.(?:_local\.)?\w*Path|datetime\.\w+|decimal\.Decimal|fractions\.Fraction"
    r"|transformers\.(?:trainer_utils|training_args)\.[A-Z]\w+"
    r"|accelerate\.utils\.dataclasses\.[A-Z]\w+"
)
"""Names that pickles call to restore values, containers, paths, arrays and enum members."""
DICT_TYPE_PATTERN = re.compile(
    r".*(?:Dict|\.CfgNode|\.Munch)|(?:builtins|__builtin__)\.dict|collections\.defaultdict"
)
LIST_TYPE_PATTERN = re.compile(r"collections\.deque|(?:builtins|__builtin__)\.list")


class PicklePlaceholder(argparse.Namespace):
    """Inert stand-in for a pickled object that restores only attributes, e.g. hyperparameters."""

    original_name: ClassVar[str] = ""

    def __new__(cls, *args: object) -> Any:
        """Return a built-in container for container types, so that their items are restored."""
        if DICT_TYPE_PATTERN.fullmatch(cls.original_name):
            return OrderedDict()
        if LIST_TYPE_PATTERN.fullmatch(cls.original_name):
            return []
        return super().__new__(cls)

    def __init__(self, *args: object) -> None:
        if not DATA_CONSTRUCTOR_PATTERN.fullmatch(self.original_name):
            raise pickle.UnpicklingError(
                f"the pickle calls {self.original_name}, which is not a plain data constructor"
            )

    def __setstate__(self, state: object) -> None:
        if not isinstance(state, dict):
            return
        if state.get("_parameters"):
            raise pickle.UnpicklingError("the file contains a pickled nn.Module with parameters")
        vars(self).update(state)


def make_pickle_placeholders(names: list[str]) -> list[Any]:
    """Return (placeholder class, name) pairs for `torch.serialization.safe_globals`."""
    return [
        (type("Placeholder", (PicklePlaceholder,), {"original_name": name}), name) for name in names
    ]
