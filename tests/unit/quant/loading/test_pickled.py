"""Tests for reading pickles of every protocol without executing their code."""

import argparse
import collections
import dataclasses
import datetime
import io
import os
import pickle
import pickletools
import sys
import types
import warnings
from collections import OrderedDict
from collections.abc import Callable
from fractions import Fraction
from pathlib import Path, PurePosixPath
from typing import Any

import numpy as np
import pytest
import torch
from torch_features import (
    LEGACY_FORMAT_NEEDS_TRUST,
    requires_refused_legacy_format,
    requires_safe_legacy_format,
)

from mlscale.core.errors import UserError
from mlscale.quant.loading.file_formats import detect_file_format
from mlscale.quant.loading.pickled import find_unsafe_globals, iter_pickle_globals, read_pickled

LEGACY_FORMAT = {"_use_new_zipfile_serialization": False}
SAFE_FORMATS = [{}, pytest.param(LEGACY_FORMAT, marks=requires_safe_legacy_format)]


def read_pickled_file(path: Path, *, trust: bool = False) -> tuple[Any, tuple[str, ...]]:
    return read_pickled(path, detect_file_format(path), trust=trust)


@pytest.mark.parametrize("options", SAFE_FORMATS)
def test_read_pickled_loads_tensors_numbers_and_containers(
    options: dict, save_checkpoint: Callable[..., Path]
) -> None:
    content = OrderedDict(
        a=torch.arange(4.0), b=torch.ones(2, dtype=torch.bfloat16), nested={"list": [1, 2.5, "x"]}
    )
    loaded, notes = read_pickled_file(save_checkpoint(content, **options))
    assert torch.equal(loaded["a"], content["a"])
    assert loaded["b"].dtype is torch.bfloat16
    assert loaded["nested"] == {"list": [1, 2.5, "x"]}
    assert notes == ()


def test_read_pickled_reports_unimportable_class(
    save_checkpoint: Callable[..., Path], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(argparse, "Mine", type("Mine", (), {"__module__": "argparse"}), False)
    path = save_checkpoint(argparse.Mine())  # type: ignore[attr-defined]
    monkeypatch.undo()
    with pytest.raises(UserError, match="class cannot be imported") as caught:
        read_pickled_file(path, trust=True)
    assert "state_dict" in (caught.value.hint or "")


@pytest.fixture
def pickled_net(tmp_path, monkeypatch):
    """Save a module whose class is in `my_net`, which has no file yet."""
    module = types.ModuleType("my_net")
    module.Net = type("Net", (torch.nn.Linear,), {"__module__": "my_net"})
    sys.modules["my_net"] = module
    (tmp_path / "saved").mkdir()
    torch.save(module.Net(2, 3), tmp_path / "saved/model.pt")
    del sys.modules["my_net"]
    monkeypatch.chdir(tmp_path)
    yield Path("saved/model.pt")
    sys.modules.pop("my_net", None)


@pytest.mark.parametrize("folder", [".", "saved"])
def test_read_pickled_imports_local_class_only_with_trust(folder, pickled_net, capsys):
    source = "import torch\nprint('imported')\nclass Net(torch.nn.Linear): pass"
    Path(folder, "my_net.py").write_text(source, encoding="utf-8")
    import_path = list(sys.path)
    with pytest.raises(UserError, match="would run code"):
        read_pickled_file(pickled_net)
    assert "my_net" not in sys.modules
    assert read_pickled_file(pickled_net, trust=True)[0].weight.shape == (3, 2)
    assert sys.path == import_path
    assert capsys.readouterr().out == ""


@pytest.mark.parametrize("source", ["1 / 0", "raise SystemExit(2)", "def", "import no_such_module"])
def test_read_pickled_blames_failing_module_instead_of_file(source, pickled_net):
    Path("my_net.py").write_text(source, encoding="utf-8")
    with pytest.raises(UserError, match=r"cannot be imported.*my_net\.py"):
        read_pickled_file(pickled_net, trust=True)


def test_read_pickled_memory_maps_zip_tensors(save_checkpoint: Callable[..., Path]) -> None:
    path = save_checkpoint({"a": torch.zeros(4)})
    loaded, _ = read_pickled_file(path)
    if sys.platform == "linux":
        assert str(path) in Path("/proc/self/maps").read_text()
    loaded["a"] += 1  # the copy in memory changes, the file does not
    assert torch.equal(read_pickled_file(path)[0]["a"], torch.zeros(4))


@pytest.mark.parametrize("options", [{}, LEGACY_FORMAT, {"pickle_protocol": 4}])
@pytest.mark.parametrize("wrap", [lambda x: x, lambda x: {"model": {"w": torch.ones(1)}, "x": [x]}])
def test_read_pickled_lists_unsafe_globals_without_running_them(
    options: dict, wrap: Callable, save_checkpoint: Callable[..., Path], payload: Any
) -> None:
    path = save_checkpoint(wrap(payload), **options)
    with pytest.raises(
        UserError, match=rf"would run code: it refers to {os.name}\.system$"
    ) as caught:
        read_pickled_file(path)
    assert "--trust" in (caught.value.hint or "")
    assert not payload.marker.exists()


@pytest.mark.parametrize("protocol", [2, 3, 4, 5])
def test_read_pickled_lists_unsafe_globals_of_plain_pickle(
    protocol: int, tmp_path: Path, payload: Any
) -> None:
    path = tmp_path / "model.pkl"
    path.write_bytes(pickle.dumps({"model": payload}, protocol))
    with pytest.raises(UserError, match=rf"it refers to {os.name}\.system$"):
        read_pickled_file(path)
    assert not payload.marker.exists()


@pytest.mark.parametrize("options", [{}, LEGACY_FORMAT])
def test_read_pickled_with_trust_runs_code_and_adds_note(
    options: dict, save_checkpoint: Callable[..., Path], payload: Any
) -> None:
    _, notes = read_pickled_file(save_checkpoint({"x": payload}, **options), trust=True)
    assert payload.marker.exists()
    assert notes == (f"--trust: loading model.pt executed code from {os.name}.system",)


def test_read_pickled_with_trust_adds_no_note_for_plain_weights(
    save_checkpoint: Callable[..., Path],
) -> None:
    assert read_pickled_file(save_checkpoint({"a": torch.ones(1)}), trust=True)[1] == ()


@dataclasses.dataclass
class TrainConfig:
    n_head: int = 6

    def __setstate__(self, state: object) -> None:
        raise AssertionError("code of a pickled class was run")


class PickledCall:
    def __init__(self, function: Callable, *args: object) -> None:
        self.reduced = (function, args)

    def __reduce__(self) -> tuple:
        return self.reduced


@pytest.mark.parametrize("options", SAFE_FORMATS)
def test_read_pickled_loads_harmless_extras_without_trust(
    options: dict, save_checkpoint: Callable[..., Path]
) -> None:
    extras = {
        "args": argparse.Namespace(lr=0.1, out=PurePosixPath("x"), number_type=Fraction),
        "config": TrainConfig(),
        "simple": types.SimpleNamespace(n_layer=2),
        "best": np.float64(1.0),
        "rng": [np.random.RandomState(0).get_state(), np.random.default_rng(0)],
        "history": collections.defaultdict(list, loss=[3.0]),
        "recent": collections.deque([1, 2], maxlen=4),
        "saved_at": datetime.datetime(2026, 1, 1),
        "criterion": None if options else torch.nn.CrossEntropyLoss(),  # legacy files embed source
    }
    before = set(torch.serialization.get_safe_globals())
    content, notes = read_pickled_file(
        save_checkpoint({"model": {"w": torch.arange(3.0)}, **extras}, **options)
    )
    assert content["model"]["w"].tolist() == [0, 1, 2]
    assert (content["args"].lr, content["config"].n_head, content["simple"].n_layer) == (0.1, 6, 2)
    assert content["history"] == {"loss": [3.0]}
    assert "argparse.Namespace" in notes[0]
    assert set(torch.serialization.get_safe_globals()) == before


@pytest.mark.parametrize(
    ("content", "name"),
    [
        (argparse.Namespace(lr=1.0), r"argparse\.Namespace"),
        (torch.nn.Linear(2, 2), r"torch\.nn\.modules\.linear\.Linear"),
        ({"model": torch.nn.Linear(2, 2)}, r"torch\.nn\.modules\.linear\.Linear"),
        ({"args": argparse.Namespace(hook=PickledCall(eval, "1 / 0"))}, r"builtins\.eval"),
        ({"table": PickledCall(np.load, "missing.npy")}, r"numpy\.load"),
        ({"table": PickledCall(dataclasses.asdict, 1)}, r"dataclasses\.asdict"),
    ],
)
def test_read_pickled_rejects_calls_and_pickled_modules(
    content: Any, name: str, save_checkpoint: Callable[..., Path]
) -> None:
    with pytest.raises(UserError, match=name):
        read_pickled_file(save_checkpoint(content))


def test_read_pickled_recognizes_training_args_by_file_name(
    save_checkpoint: Callable[..., Path],
) -> None:
    with pytest.raises(UserError) as caught:
        read_pickled_file(save_checkpoint(argparse.Namespace(lr=1.0), "training_args.bin"))
    assert "training arguments" in (caught.value.hint or "")


def test_read_pickled_requires_trust_for_plain_pickle(tmp_path: Path) -> None:
    path = tmp_path / "model.pkl"
    path.write_bytes(pickle.dumps({"a": [1.0]}))
    with pytest.raises(UserError, match=r"is a plain pickle, not a torch\.save file"):
        read_pickled_file(path)
    assert read_pickled_file(path, trust=True)[0] == {"a": [1.0]}


def test_read_pickled_rejects_computed_global_names(tmp_path: Path) -> None:
    path = tmp_path / "model.pkl"
    path.write_bytes(b"\x80\x04NN\x93.")  # STACK_GLOBAL with None as module and name
    with pytest.raises(UserError, match="plain pickle"):
        read_pickled_file(path)
    with pytest.raises(UserError, match="cannot be unpickled"):
        read_pickled_file(path, trust=True)


@pytest.mark.parametrize("options", [{}, LEGACY_FORMAT])
def test_read_pickled_reports_truncated_file_in_one_line(
    options: dict, save_checkpoint: Callable[..., Path]
) -> None:
    path = save_checkpoint({"a": torch.ones(1000)}, **options)
    content = path.read_bytes()
    path.write_bytes(content[: len(content) // 2])
    with pytest.raises(UserError, match="truncated or corrupt") as caught:
        read_pickled_file(path, trust=bool(options) and LEGACY_FORMAT_NEEDS_TRUST)
    assert "\n" not in caught.value.message


@requires_refused_legacy_format
def test_read_pickled_requires_trust_for_legacy_format(
    save_checkpoint: Callable[..., Path],
) -> None:
    path = save_checkpoint({"a": torch.arange(3.0)}, **LEGACY_FORMAT)
    with pytest.raises(UserError, match=r"damaged, or .* before PyTorch 1\.6") as caught:
        read_pickled_file(path)
    assert "--trust" in caught.value.hint
    assert read_pickled_file(path, trust=True)[0]["a"].tolist() == [0, 1, 2]


def test_read_pickled_reports_unsupported_opcodes_in_one_line(
    save_checkpoint: Callable[..., Path],
) -> None:
    path = save_checkpoint({"a": torch.ones(3)}, pickle_protocol=4)
    with pytest.raises(UserError, match=r"not a torch\.save weights file") as caught:
        read_pickled_file(path)
    assert "\n" not in caught.value.message


def test_read_pickled_suppresses_torch_warnings(save_checkpoint: Callable[..., Path]) -> None:
    path = save_checkpoint({"a": torch.ones(3)}, pickle_protocol=4)
    with warnings.catch_warnings(record=True) as seen:
        warnings.simplefilter("always")
        read_pickled_file(path, trust=True)
    assert not seen


def list_imports_by_unpickling(content: bytes) -> set[str]:
    """Return a pickle's imports by actually loading it, as an unsafe reference."""
    seen = set()

    class Spy(pickle.Unpickler):
        def find_class(self, module: str, name: str) -> object:
            seen.add(f"{module}.{name}")
            return super().find_class(module, name)

    Spy(io.BytesIO(content)).load()
    return seen


@pytest.mark.parametrize("protocol", range(6))
@pytest.mark.parametrize(
    "value",
    [
        Fraction(1, 3),
        [OrderedDict(a=Fraction(1, 2)), Fraction(1, 4), OrderedDict()],
        {"text": "argparse Namespace", "path": Path("x"), "again": Path("y")},
    ],
)
def test_pickle_globals_match_unpickler_imports(protocol: int, value: object) -> None:
    content = pickle.dumps(value, protocol)
    wanted = list_imports_by_unpickling(content)
    if protocol < 3:  # these protocols write Python 2 names
        wanted = {name.replace("builtins", "__builtin__") for name in wanted}
    assert set(iter_pickle_globals(io.BytesIO(content))) == wanted


def test_pickle_globals_include_inst_and_ext_opcodes() -> None:
    assert list(iter_pickle_globals(io.BytesIO(b"(iposix\nsystem\n."))) == ["posix.system"]
    assert list(iter_pickle_globals(io.BytesIO(b"\x80\x02\x82\x07."))) == ["copyreg.extension_7"]


def test_pickle_globals_resolve_memoized_names() -> None:
    content = b"\x80\x04\x8c\x05posix\x94\x8c\x06system\x9400h\x00h\x01\x93."
    pickletools.dis(content, io.StringIO())  # checks that the pickle is valid
    assert list(iter_pickle_globals(io.BytesIO(content))) == ["posix.system"]


def test_find_unsafe_globals_reports_name_with_newline(tmp_path: Path) -> None:
    path = tmp_path / "model.pkl"
    path.write_bytes(b"\x80\x04\x8c\x07tor\nch.\x8c\x05save2\x93.")
    names, is_complete = find_unsafe_globals(path, "pickle")
    assert names == ["tor\nch..save2"]
    assert is_complete


def test_find_unsafe_globals_returns_partial_result_for_truncated_pickle(tmp_path: Path) -> None:
    path = tmp_path / "model.pkl"
    path.write_bytes(b"\x80\x02cposix\nsystem\nq\x00ccollections\nOrderedDict\nX\xff")
    assert find_unsafe_globals(path, "pickle") == (["posix.system"], False)
