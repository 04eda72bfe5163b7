"""Result documents: plain JSON, valid against the schema, without NaN."""

import json
import math
from importlib import resources
from typing import Any

import jsonschema
import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from mlscale.core.runs import environment
from mlscale.core.runs.results import Metric, Result, build_result_document, to_jsonable
from mlscale.core.system.files import to_json

SCHEMA = json.loads((resources.files("mlscale.core") / "result.schema.json").read_text())


def make_document(result: Result, **config: Any) -> dict[str, Any]:
    return build_result_document(
        result,
        seed=0,
        config=config,
        artifacts=[],
        elapsed_s=1.23456,
        environment=environment.describe_environment(),
    )


def test_result_document_matches_schema_and_preserves_values() -> None:
    result = Result(
        study="atari.eval",
        metrics={
            "iqm": Metric(np.float64(0.41), "record-normalized", 5, (0.33, 0.5)),
            "median": Metric(None, "record-normalized", 0),
        },
        protocol={"frame_skip": 4},
        tables={"games": [{"game": "pong", "scores": np.array([1.0, np.nan])}]},
        notes=("first note",),
    )
    doc = make_document(result, steps=3)
    jsonschema.validate(json.loads(to_json(doc)), SCHEMA)
    assert doc["metrics"] == {
        "iqm": {"value": 0.41, "ci95": [0.33, 0.5], "n": 5, "unit": "record-normalized"},
        "median": {"value": None, "ci95": None, "n": 0, "unit": "record-normalized"},
    }
    assert doc["tables"] == {"games": [{"game": "pong", "scores": [1.0, None]}]}
    assert (doc["status"], doc["elapsed_s"], doc["config"]) == ("complete", 1.235, {"steps": 3})


@pytest.mark.parametrize("value", [math.nan, math.inf, np.float32("-inf")])
def test_non_finite_metric_becomes_null_and_fails_result(value: float) -> None:
    doc = make_document(Result(study="a", metrics={"loss": Metric(value, "nats", 1, (value, 0.5))}))
    assert doc["status"] == "failed"
    assert doc["metrics"]["loss"]["value"] is None
    assert doc["metrics"]["loss"]["ci95"] == [None, 0.5]


def test_missing_metric_does_not_fail_result() -> None:
    assert (
        make_document(Result(study="a", metrics={"x": Metric(None, "s", 0)}))["status"]
        == "complete"
    )
    diverged = {"x": Metric(math.nan, "s", 1)}
    doc = make_document(Result(study="a", metrics=diverged, status="interrupted"))
    assert doc["status"] == "interrupted"


arbitrary_values = st.recursive(
    st.none()
    | st.booleans()
    | st.integers()
    | st.floats()
    | st.text()
    | st.floats().map(np.float64)
    | st.floats(width=32).map(np.float32)
    | st.integers(-5, 5).map(np.int64)
    | st.booleans().map(np.bool_)
    | st.lists(st.floats(), max_size=3).map(np.array),
    lambda inner: (
        st.lists(inner)
        | st.lists(inner).map(tuple)
        | st.dictionaries(st.text() | st.integers(), inner)
    ),
    max_leaves=8,
)


@settings(max_examples=60)
@given(arbitrary_values)
def test_to_jsonable_is_strict_json_and_idempotent(
    value: Any,
) -> None:
    cleaned = to_jsonable(value)
    assert json.loads(to_json(cleaned)) == cleaned
    assert to_jsonable(cleaned) == cleaned


@pytest.mark.parametrize(
    "change",
    [
        {"schema": "mlscale.result/1"},
        {"study": "Atari Eval"},
        {"status": "done"},
        {"seed": "0"},
        {"metrics": {"x": {"value": 1.0, "unit": "s", "n": 1}}},
        {"metrics": {"x": {"value": 1.0, "unit": "s", "n": 1, "ci95": [1.0]}}},
        {"elapsed_s": None},
        {"extra": 1},
    ],
)
def test_result_schema_rejects_invalid_documents(change: dict[str, Any]) -> None:
    doc = make_document(Result(study="a"))
    jsonschema.validate(doc, SCHEMA)
    with pytest.raises(jsonschema.ValidationError):
        jsonschema.validate(doc | change, SCHEMA)


def test_result_schema_is_valid_json_schema() -> None:
    jsonschema.Draft202012Validator.check_schema(SCHEMA)
