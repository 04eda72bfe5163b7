"""Tests for `--task` with recordings."""

import csv
from pathlib import Path

import numpy as np
import pytest
import torch
import transformers as hf
from task_models import quantize, save_wav2vec2, write_recordings

from mlscale.core.errors import UserError
from mlscale.quant import load_quantized
from mlscale.quant.quantize.tasks.changes import compare_ratios
from mlscale.quant.quantize.tasks.speech import count_word_errors
from mlscale.quant.quantize.tasks.transcripts import list_recordings


@pytest.mark.slow
@pytest.mark.parametrize("has_transcripts", [True, False])
def test_speech_task_has_the_word_error_rate_of_whole_recordings(has_transcripts):
    jiwer = pytest.importorskip("jiwer")
    original = save_wav2vec2()
    waveforms = write_recordings("audio", [1, 2, 12])
    if has_transcripts:
        rows = '0.wav,"A, b!"\n1.wav,ab\n2.wav,B  a\n'
        Path("audio/metadata.csv").write_text(f"file_name,transcription\n{rows}")
    table = quantize(task="audio", scheme="w4-group", num_sequences=1).tables["task"]
    processor = hf.AutoProcessor.from_pretrained("model")

    def transcribe(model, waveform):
        inputs = processor(waveform, sampling_rate=16_000, return_tensors="pt")
        with torch.no_grad():
            return processor.decode(model(**inputs).logits[0].argmax(dim=-1)).lower()

    before, after = (
        [transcribe(model, waveform) for waveform in waveforms]
        for model in (original, load_quantized("run"))
    )
    references = ["a b", "ab", "b a"] if has_transcripts else before
    expected = [jiwer.wer(references, hypotheses) for hypotheses in (before, after)]
    assert [table["before"], table["after"]] == pytest.approx(expected)
    assert table["change"] != 0
    with Path("run/changed_examples.csv").open() as file:
        changed = [(row["input"], row["quantized"].lower()) for row in csv.DictReader(file)]
    assert changed == [(f"{i}.wav", text) for i, text in enumerate(after) if text != before[i]]


@pytest.mark.slow
def test_count_word_errors_ignores_case_and_punctuation():
    pytest.importorskip("jiwer")
    references = ["Hello, world!", "a b c", "", "a b"]
    assert count_word_errors(references, [" hello\tworld", "a x", "a", ""]).tolist() == [0, 2, 1, 2]


def test_compare_ratios_counts_errors_in_silence():
    row = compare_ratios("", *np.array([[0.0, 1, 0], [2, 1, 1], [0, 4, 6]]))
    assert (row["before"], row["after"]) == (0.1, 0.4)
    half_width = 4.303 * np.std([2, -1.2, -0.8], ddof=1) / 3**0.5 / (10 / 3)
    assert row["ci95"] == pytest.approx((0.3 - half_width, 0.3 + half_width), rel=1e-3)


@pytest.mark.parametrize(
    ("table", "text", "folder"),
    [
        ("data/metadata.csv", '0|"Dr. 1|"doctor one\n', "data/wavs"),
        ("data/test/metadata.csv", 'file_name,speaker,text\n0.wav,x,"""doctor one"\n', "data/test"),
        ("data/metadata.jsonl", '{"file_name": "a/0.wav", "sentence": "\\"doctor one"}', "data/a"),
    ],
)
def test_list_recordings_reads_common_layouts(table, text, folder):
    write_recordings(folder, [0.1, 0.1])
    Path(table).write_text(text)
    recordings = list_recordings(Path("data"), None)
    assert [recordings.directory / name for name in recordings.names] == [Path(folder, "0.wav")]
    assert recordings.transcripts == ['"doctor one']
    assert "1.wav" in recordings.notes[-1]


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("file_name,text\n0.wav,a\n9.wav,b\n", "line 3.*9.wav.*does not exist"),
        ("file_name,text\n0.wav,a\n0.wav,b\n", "listed twice"),
        ("file_name,words\n0.wav,a\n", "no column of transcripts"),
    ],
)
def test_list_recordings_rejects_invalid_metadata(text, message):
    write_recordings("data", [0.1])
    Path("data/metadata.csv").write_text(text)
    with pytest.raises(UserError, match=message):
        list_recordings(Path("data"), None)
