"""Pickles of every protocol are read without running what they name."""

import argparse
import collections
import dataclasses
import datetime
import io
import pickle
import pickletools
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

from mlscale.core.errors import UserError
from mlscale.quant.loading.kinds import detect_file_format
from mlscale.quant.loading.pickled import find_unsafe_globals, iter_pickle_globals, read_pickled

LEGACY = {"_use_new_zipfile_serialization": False}


def read(path: Path, *, trust: bool = False) -> tuple[Any, tuple[str, ...]]:
    return read_pickled(path, detect_file_format(path), trust=trust)


@pytest.mark.parametrize("options", [{}, LEGACY])
def test_tensors_numbers_and_containers_are_read(options: dict, saved: Callable[..., Path]) -> None:
    content = OrderedDict(
        a=torch.arange(4.0), b=torch.ones(2, dtype=torch.bfloat16), nested={"list": [1, 2.5, "x"]}
    )
    found, notes = read(saved(content, **options))
    assert torch.equal(found["a"], content["a"])
    assert found["b"].dtype is torch.bfloat16
    assert found["nested"] == {"list": [1, 2.5, "x"]}
    assert notes == ()


def test_an_object_whose_class_is_not_here_is_no_damage(
    saved: Callable[..., Path], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(argparse, "Mine", type("Mine", (), {"__module__": "argparse"}), False)
    path = saved(argparse.Mine())  # type: ignore[attr-defined]
    monkeypatch.undo()
    with pytest.raises(UserError, match="holds an object whose code is not here") as caught:
        read(path, trust=True)
    assert "state_dict" in (caught.value.hint or "")


def test_a_tensor_of_a_zip_file_is_mapped(saved: Callable[..., Path]) -> None:
    path = saved({"a": torch.zeros(4)})
    found, _ = read(path)
    assert str(path) in Path("/proc/self/maps").read_text()
    found["a"] += 1  # the copy in memory changes, the file does not
    assert torch.equal(read(path)[0]["a"], torch.zeros(4))


@pytest.mark.parametrize("options", [{}, LEGACY, {"pickle_protocol": 4}])
@pytest.mark.parametrize("wrap", [lambda x: x, lambda x: {"model": {"w": torch.ones(1)}, "x": [x]}])
def test_code_that_a_file_names_is_listed_and_never_run(
    options: dict, wrap: Callable, saved: Callable[..., Path], payload: Any
) -> None:
    path = saved(wrap(payload), **options)
    with pytest.raises(UserError, match=r"would run code: it names posix\.system$") as caught:
        read(path)
    assert "--trust" in (caught.value.hint or "")
    assert not payload.marker.exists()


@pytest.mark.parametrize("protocol", [2, 3, 4, 5])
def test_a_plain_pickle_is_taken_apart_too(protocol: int, tmp_path: Path, payload: Any) -> None:
    path = tmp_path / "model.pkl"
    path.write_bytes(pickle.dumps({"model": payload}, protocol))
    with pytest.raises(UserError, match=r"it names posix\.system$"):
        read(path)
    assert not payload.marker.exists()


@pytest.mark.parametrize("options", [{}, LEGACY])
def test_trust_runs_the_code_and_says_so(
    options: dict, saved: Callable[..., Path], payload: Any
) -> None:
    _, notes = read(saved({"x": payload}, **options), trust=True)
    assert payload.marker.exists()
    assert notes == ("--trust: reading model.pt ran the code that it names: posix.system",)


def test_trust_says_nothing_of_files_that_name_no_code(saved: Callable[..., Path]) -> None:
    assert read(saved({"a": torch.ones(1)}), trust=True)[1] == ()


@dataclasses.dataclass
class TrainConfig:
    n_head: int = 6

    def __setstate__(self, state: object) -> None:
        raise AssertionError("code of a pickled class was run")


class Call:
    def __init__(self, function: Callable, *args: object) -> None:
        self.reduced = (function, args)

    def __reduce__(self) -> tuple:
        return self.reduced


@pytest.mark.parametrize("options", [{}, LEGACY])
def test_read_pickled_loads_harmless_extras_without_trust(
    options: dict, saved: Callable[..., Path]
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
    content, notes = read(saved({"model": {"w": torch.arange(3.0)}, **extras}, **options))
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
        ({"args": argparse.Namespace(hook=Call(eval, "1 / 0"))}, r"builtins\.eval"),
        ({"table": Call(np.load, "missing.npy")}, r"numpy\.load"),
        ({"table": Call(dataclasses.asdict, 1)}, r"dataclasses\.asdict"),
    ],
)
def test_read_pickled_rejects_calls_and_pickled_modules(
    content: Any, name: str, saved: Callable[..., Path]
) -> None:
    with pytest.raises(UserError, match=name):
        read(saved(content))


def test_settings_of_a_training_are_known_by_the_name_of_the_file(
    saved: Callable[..., Path],
) -> None:
    with pytest.raises(UserError) as caught:
        read(saved(argparse.Namespace(lr=1.0), "training_args.bin"))
    assert (caught.value.hint or "").startswith("it holds settings of a training")


def test_a_plain_pickle_of_plain_values_is_told_to_use_torch_save(tmp_path: Path) -> None:
    path = tmp_path / "model.pkl"
    path.write_bytes(pickle.dumps({"a": [1.0]}))
    with pytest.raises(UserError, match=r"is a plain pickle, not a file of torch\.save"):
        read(path)
    assert read(path, trust=True)[0] == {"a": [1.0]}


def test_a_pickle_that_makes_its_names_up_is_refused(tmp_path: Path) -> None:
    path = tmp_path / "model.pkl"
    path.write_bytes(b"\x80\x04NN\x93.")  # imports what None and None name
    with pytest.raises(UserError, match="plain pickle"):
        read(path)
    with pytest.raises(UserError, match="cannot be unpickled"):
        read(path, trust=True)


@pytest.mark.parametrize("options", [{}, LEGACY])
def test_a_file_cut_short_is_one_line(options: dict, saved: Callable[..., Path]) -> None:
    path = saved({"a": torch.ones(1000)}, **options)
    content = path.read_bytes()
    path.write_bytes(content[: len(content) // 2])
    with pytest.raises(UserError, match="cut short or damaged") as caught:
        read(path)
    assert "\n" not in caught.value.message


def test_a_pickle_with_strange_operations_is_one_line(
    saved: Callable[..., Path],
) -> None:
    path = saved({"a": torch.ones(3)}, pickle_protocol=4)
    with pytest.raises(UserError, match=r"not what torch\.save writes") as caught:
        read(path)
    assert "\n" not in caught.value.message


def test_warnings_of_torch_stay_away(saved: Callable[..., Path]) -> None:
    path = saved({"a": torch.ones(3)}, pickle_protocol=4)
    with warnings.catch_warnings(record=True) as seen:
        warnings.simplefilter("always")
        read(path, trust=True)
    assert not seen


def imported(content: bytes) -> set[str]:
    """Return what a pickle imports, by running it: the slow, unsafe oracle."""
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
def test_the_names_are_those_that_a_run_imports(protocol: int, value: object) -> None:
    content = pickle.dumps(value, protocol)
    wanted = imported(content)
    if protocol < 3:  # those write the names of Python 2, which a run translates
        wanted = {name.replace("builtins", "__builtin__") for name in wanted}
    assert set(iter_pickle_globals(io.BytesIO(content))) == wanted


def test_names_by_old_and_rare_operations() -> None:
    assert list(iter_pickle_globals(io.BytesIO(b"(iposix\nsystem\n."))) == ["posix.system"]
    assert list(iter_pickle_globals(io.BytesIO(b"\x80\x02\x82\x07."))) == ["copyreg.extension_7"]


def test_a_name_by_way_of_the_memo() -> None:
    content = b"\x80\x04\x8c\x05posix\x94\x8c\x06system\x9400h\x00h\x01\x93."
    pickletools.dis(content, io.StringIO())  # it is a pickle
    assert list(iter_pickle_globals(io.BytesIO(content))) == ["posix.system"]


def test_a_name_with_a_line_break_is_reported_as_it_is(tmp_path: Path) -> None:
    path = tmp_path / "model.pkl"
    path.write_bytes(b"\x80\x04\x8c\x07tor\nch.\x8c\x05save2\x93.")
    names, is_whole = find_unsafe_globals(path, "pickle")
    assert names == ["tor\nch..save2"]
    assert is_whole


def test_a_pickle_cut_short_tells_what_it_named_so_far(tmp_path: Path) -> None:
    path = tmp_path / "model.pkl"
    path.write_bytes(b"\x80\x02cposix\nsystem\nq\x00ccollections\nOrderedDict\nX\xff")
    assert find_unsafe_globals(path, "pickle") == (["posix.system"], False)
