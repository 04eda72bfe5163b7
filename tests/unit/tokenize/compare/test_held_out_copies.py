"""`tokenize compare` does not train on the text of a directory's held-out split."""

import hashlib
import json

import pytest

from mlscale.core.errors import UserError
from mlscale.core.inputs.decisions import reuse_decisions
from mlscale.core.runs.manifest import RunManifest
from mlscale.core.runs.migration.trained_copies import keep_trained_copies
from mlscale.core.runs.run import Run
from mlscale.tokenize.compare.config import CompareConfig
from mlscale.tokenize.compare.held_out import read_split_corpus


@pytest.mark.parametrize("suffix", ["txt", "jsonl"])
def test_compare_leaves_out_copies_unless_a_stored_run_has_them(tmp_path, suffix):
    (tmp_path / "data").mkdir()
    config = CompareConfig(corpus=(str(tmp_path / "data"),))

    def hash_training_text(*train):
        for split, texts in (("train", train), ("test", ["held  out"])):
            lines = [text if suffix == "txt" else json.dumps({"text": text}) for text in texts]
            (tmp_path / "data" / f"{split}.{suffix}").write_text("\n".join(lines) + "\n")
        return read_split_corpus(config, Run("tokenize.compare", config)).training_source.sha256

    assert hash_training_text("a cat", "held out") == hashlib.sha256(b"a cat\n").hexdigest()
    with pytest.raises(UserError, match="has all its training text"):
        hash_training_text("held out")
    decisions = keep_trained_copies("tokenize.compare", config, RunManifest()).decisions
    (tmp_path / "manifest.json").write_text(json.dumps({"decisions": decisions}))
    with reuse_decisions(tmp_path / "manifest.json"):
        assert hash_training_text("held out") == hashlib.sha256(b"held out\n").hexdigest()
