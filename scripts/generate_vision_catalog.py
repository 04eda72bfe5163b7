"""Write `mlscale/quant/loading/vision/architectures.csv`, the table of vision architectures.

    python scripts/generate_vision_catalog.py

It needs an editable installation with the `vision` extra, and takes a few minutes.
"""

from __future__ import annotations

import contextlib
import hashlib
from collections import defaultdict
from dataclasses import astuple, fields, replace
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode

from mlscale.core.system.files import write_atomic
from mlscale.core.trees import list_tensors
from mlscale.quant.loading.checks import BUFFER_NAME_PATTERN
from mlscale.quant.loading.vision.catalog import CATALOG_FILE, CatalogEntry, compute_signature
from mlscale.quant.loading.vision.libraries import (
    AMBIGUOUS_TORCHVISION_MODELS,
    create_model,
    find_head,
    import_library,
)

if TYPE_CHECKING:
    from collections.abc import Iterator

TIMM_FAMILIES = (
    "resnet", "resnetv2", "efficientnet", "mobilenetv3", "convnext", "densenet", "vgg", "regnet",
    "vision_transformer", "deit", "swin_transformer",
)  # fmt: skip
"""Modules of `timm.models`. Each is listed whole, to include all variants with equal shapes."""
LAYOUT_OPERATIONS = frozenset({"flatten", "view", "reshape", "contiguous", "dropout", "clone"})
"""Operations that equivalent implementations do not share."""


class _OperationRecorder(TorchFunctionMode):
    """Records each operation that returns a tensor, with its settings and the output's shape."""

    def __init__(self) -> None:
        super().__init__()
        self.lines: list[str] = []

    def __torch_function__(
        self, func: Any, types: Any, args: tuple[Any, ...] = (), kwargs: Any = None
    ) -> Any:
        result = func(*args, **(kwargs or {}))
        name = func.__name__.strip("_").replace("iadd", "add")
        if isinstance(result, Tensor) and name not in LAYOUT_OPERATIONS:
            named = [x for key, x in (kwargs or {}).items() if key not in ("inplace", "momentum")]
            settings = [x for x in (*args, *named) if not list_tensors(x)]
            if name.endswith("pool2d"):  # a size may be an integer or a pair
                settings = [x[0] if isinstance(x, tuple) else x for x in settings]
            self.lines.append(f"{name} {settings} {list(result.shape)}")
        return result


class _SkipInitialization(TorchFunctionMode):
    """Skips the random initialization of meta tensors, which would take most of the time."""

    def __torch_function__(
        self, func: Any, types: Any, args: tuple[Any, ...] = (), kwargs: Any = None
    ) -> Any:
        kwargs = kwargs or {}
        first = args[0] if args else kwargs.get("tensor")
        is_in_place = func.__name__.endswith("_") and not func.__name__.endswith("__")
        if is_in_place and isinstance(first, Tensor) and first.is_meta:
            return first
        return func(*args, **kwargs)


def _create_skeleton(name: str) -> nn.Module:
    # torchvision's RegNet computes its widths with tensors, which need values.
    with contextlib.suppress(RuntimeError), torch.device("meta"), _SkipInitialization():
        return create_model(name).eval()
    return create_model(name).to("meta").eval()


def _iter_names() -> Iterator[tuple[str, bool]]:
    """Yield each architecture and whether it has published weights, in order of preference."""
    models = import_library("torchvision").models
    for name in models.list_models(models):
        if name not in AMBIGUOUS_TORCHVISION_MODELS:
            yield f"torchvision/{name}", True
    timm = import_library("timm")
    pretrained = {name.partition(".")[0] for name in timm.list_pretrained()}
    names = [name for family in TIMM_FAMILIES for name in timm.list_models(module=family)]
    for name in sorted(names, key=lambda name: (name not in pretrained, len(name))):
        yield f"timm/{name}", name in pretrained


def _hash_operations(model: nn.Module, size: int) -> str:
    with torch.no_grad(), _OperationRecorder() as recorder:
        model(torch.empty(1, 3, size, size, device="meta"))
    return hashlib.sha256("\n".join(recorder.lines).encode()).hexdigest()[:8]


def build_catalog() -> list[CatalogEntry]:
    """Describe all architectures. Forward passes are traced only where signatures are equal."""
    entries: dict[str, CatalogEntry] = {}
    groups: dict[str, list[str]] = defaultdict(list)
    for name, is_pretrained in _iter_names():
        model = _create_skeleton(name)
        head, _ = find_head(model)
        shapes = {
            key: tensor.shape
            for key, tensor in model.state_dict().items()
            if tensor.is_floating_point() and not BUFFER_NAME_PATTERN.fullmatch(key)
        }
        signature = compute_signature(shapes, head)
        entries[name] = CatalogEntry(name, head, signature, "", is_pretrained)
        groups[signature].append(name)
    for names in groups.values():
        for name in names if len(names) > 1 else ():
            model = _create_skeleton(name)
            patches = getattr(getattr(model, "patch_embed", None), "img_size", None)
            operations = _hash_operations(model, patches[0] if patches else 224)
            entries[name] = replace(entries[name], operations=operations)
    return list(entries.values())


def main() -> None:
    """Replace the table."""
    versions = (f"{name} {import_library(name).__version__}" for name in ("torchvision", "timm"))
    lines = [
        f"# Generated by scripts/generate_vision_catalog.py with {' and '.join(versions)}.",
        ",".join(field.name for field in fields(CatalogEntry)),
    ]
    for entry in build_catalog():
        *texts, is_pretrained = astuple(entry)
        lines.append(",".join([*texts, str(int(is_pretrained))]))
    write_atomic(CATALOG_FILE, "\n".join(lines) + "\n")


if __name__ == "__main__":
    main()
