"""A resumed run finds the decisions that it has stored."""

import json
import os
import types

from mlscale.core.inputs import decisions


def test_decide_finds_the_answer_for_a_path_with_windows_separators(tmp_path, monkeypatch):
    manifest = tmp_path / "run_manifest.json"
    manifest.write_text(json.dumps({"decisions": {"the columns of in/labels.csv": "stored"}}))
    monkeypatch.setattr(decisions, "os", types.SimpleNamespace(sep="\\", environ=os.environ))
    with decisions.reuse_decisions(manifest):
        assert decisions.decide("the columns of in\\labels.csv", lambda: "guessed") == "stored"
        assert decisions.decide("the columns of in\\other.csv", lambda: "guessed") == "guessed"
