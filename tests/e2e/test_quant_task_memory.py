"""The memory of `--task` does not grow with the number of examples, beyond their results."""

import subprocess
import sys
from pathlib import Path

import pytest
import task_models as tm

pytestmark = [pytest.mark.nightly, pytest.mark.skipif(sys.platform != "linux", reason="/proc")]

MEASURE = """
import re, sys
from pathlib import Path
import mlscale
mlscale.run("quant.quantize", ckpt="model", task=sys.argv[1], out=sys.argv[2], quiet=True)
print(re.search(r"VmHWM:\\s*(\\d+)", Path("/proc/self/status").read_text())[1])
"""
MAX_GROWTH_KB = 30_000
"""1,800 more images or recordings would take 115 MB or more, and their logits even more."""


def write_task(kind, count):
    name = f"data{count}"
    texts = tm.make_texts(count, max_words=200)
    if kind == "images":
        tm.save_vit(["a", "b"], size=96)
        tm.write_images(name, ["a", "b"], count // 2, size=96)
    elif kind == "speech":
        pytest.importorskip("jiwer")
        tm.save_wav2vec2()
        tm.write_recordings(name, [1] * count)
    elif kind == "chat":
        tm.save_text_model("LlamaForCausalLM")
        tm.write_conversations(name := f"{name}.jsonl", texts)
    elif kind == "classifier":
        tm.save_text_model("BertForSequenceClassification")
        rows = (f"{text},{index % 2}" for index, text in enumerate(texts))
        Path(name := f"{name}.csv").write_text("\n".join(["text,label", *rows]))
    else:
        tm.save_text_model("BertModel" if kind == "embeddings" else "LlamaForCausalLM")
        Path(name := f"{name}.txt").write_text("\n".join(texts))
    return name


@pytest.mark.parametrize("kind", ["images", "speech", "embeddings", "text", "chat", "classifier"])
def test_task_memory_is_the_same_for_200_and_2000_examples(
    kind, tmp_path, monkeypatch, record_property
):
    monkeypatch.chdir(tmp_path)
    peaks_kb = []
    for count in (200, 2000):
        command = [sys.executable, "-c", MEASURE, write_task(kind, count), f"run{count}"]
        peaks_kb.append(int(subprocess.run(command, capture_output=True, check=True).stdout))
    record_property("peaks_kb", peaks_kb)
    assert peaks_kb[1] - peaks_kb[0] < MAX_GROWTH_KB
