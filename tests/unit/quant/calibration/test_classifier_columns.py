"""A classifier reads the same columns from `--text` and `--task`, or asks for its pair."""

import json

import pytest
import transformers
from onnx_cases import make_texts, save_bert

from mlscale.cli.main import run_command


@pytest.fixture
def run(tmp_path, capsys):
    def run(header, labels, *flags):
        save_bert(tmp_path / "ckpt", "BertModel")
        config = transformers.AutoConfig.from_pretrained(tmp_path / "ckpt")
        config.id2label = dict(enumerate(labels))
        transformers.BertForSequenceClassification(config).save_pretrained(tmp_path / "ckpt")
        texts = make_texts(24)
        rows = [f"{texts[i]},{texts[i + 12]} {texts[i]},{i % 2}" for i in range(12)]
        table = tmp_path / "table.csv"
        table.write_text("\n".join([f"{header},label", *rows]))
        arguments = [str(table) if flag == "TABLE" else flag for flag in flags]
        command = ["quant", "quantize", "--ckpt", str(tmp_path / "ckpt"), "--json", *arguments]
        code = run_command([*command, "--format", "mlscale", "--out", str(tmp_path / "run")])
        out, err = capsys.readouterr()
        assert code in (0, 2)
        return " ".join(err.split()) if code else json.loads(out)

    return run


@pytest.mark.parametrize("flag", ["--text", "--task"])
@pytest.mark.parametrize("labels", [["score"], ["entailment", "contradiction"]])
def test_model_of_pairs_asks_for_the_columns(flag, labels, run):
    assert "--text-column query,passage" in run("query,passage", labels, flag, "TABLE")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("header", "labels", "flags", "roles"),
    [
        ("query,passage", ["score"], ["--text-column", "query,passage"], ["text", "pair"]),
        ("query,passage", ["score"], ["--text-column", "passage"], ["unused", "text"]),
        ("claim,evidence", ["a", "b"], [], ["text", "pair"]),
        ("tweet,notes", ["a", "b"], [], ["text", "unused"]),
    ],
)
def test_calibration_and_task_read_the_same_columns(header, labels, flags, roles, run):
    result = run(header, labels, "--text", "TABLE", "--task", "TABLE", *flags)
    for source in (result["protocol"]["compared_on"]["text"], result["tables"]["task"]["source"]):
        assert [source["usage"]["columns"][name] for name in header.split(",")] == roles
