"""Tests for reading WAV files of any sample rate, bit depth and channel count."""

from __future__ import annotations

import json
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any

import numpy as np
import pytest
from scipy.io import wavfile

from mlscale.core.errors import UserError
from mlscale.quant.calibration.audio import load_calibration_audio, read_wav

if TYPE_CHECKING:
    from pathlib import Path


@pytest.fixture
def checkpoint(tmp_path: Path) -> Any:
    settings = {
        "feature_extractor_type": "Wav2Vec2FeatureExtractor",
        "sampling_rate": 16000,
        "do_normalize": False,
    }
    (tmp_path / "preprocessor_config.json").write_text(json.dumps(settings))
    return SimpleNamespace(folder=tmp_path, path=tmp_path)


def make_sine_wave(rate: int, seconds: float = 0.5) -> Any:
    return 0.5 * np.sin(2 * np.pi * 440 * np.arange(int(seconds * rate)) / rate)


@pytest.mark.parametrize(
    ("rate", "make"),
    [
        (16000, lambda x: x.astype(np.float32)),
        (16000, lambda x: (32768 * x).astype(np.int16)),
        (16000, lambda x: (2147483648.0 * x).astype(np.int32)),
        (48000, lambda x: (32768 * x).astype(np.int16)),
        (8000, lambda x: np.stack([x, x], axis=1).astype(np.float32)),
    ],
)
def test_read_wav_normalizes_dtype_rate_and_channels(rate: int, make: Any, tmp_path: Path) -> None:
    wavfile.write(tmp_path / "a.wav", rate, make(make_sine_wave(rate)))
    waveform, file_rate = read_wav(tmp_path / "a.wav", 16000)
    assert (file_rate, waveform.shape) == (rate, (8000,))
    np.testing.assert_allclose(waveform[400:-400], make_sine_wave(16000)[400:-400], atol=0.01)


def test_read_wav_centers_unsigned_8_bit_samples(tmp_path: Path) -> None:
    wavfile.write(tmp_path / "a.wav", 16000, np.array([0, 128, 255], np.uint8))
    assert read_wav(tmp_path / "a.wav", 16000)[0].tolist() == [-1, 0, 127 / 128]


def test_calibration_audio_resamples_and_truncates_files(checkpoint: Any, tmp_path: Path) -> None:
    given = tmp_path / "given"
    given.mkdir()
    wavfile.write(given / "a.wav", 44100, make_sine_wave(44100).astype(np.float32))
    wavfile.write(given / "b.WAV", 16000, make_sine_wave(16000, 11).astype(np.float32))
    examples = load_calibration_audio(given, checkpoint, 2)
    assert [inputs["input_values"].shape for inputs in examples.inputs] == [(8000,), (160_000,)]
    assert examples.notes == ("resampled from 44,100 to 16,000 Hz",)


def test_calibration_audio_defaults_to_seeded_tones_with_note(checkpoint: Any) -> None:
    examples, again = (load_calibration_audio(None, checkpoint, 2, seed=1) for _ in range(2))
    first, second = (inputs["input_values"] for inputs in examples.inputs)
    assert not first.equal(second)
    assert examples.source.sha256 == again.source.sha256
    assert examples.kind == "tones"
    assert "synthetic TONES" in examples.notes[0]


def test_calibration_audio_rejects_non_wav_corrupt_and_empty_files(
    checkpoint: Any, tmp_path: Path
) -> None:
    given = tmp_path / "given"
    given.mkdir()
    (given / "a.flac").write_bytes(b"fLaC")
    with pytest.raises(UserError, match="none in WAV format") as caught:
        load_calibration_audio(given, checkpoint, 1)
    assert "ffmpeg" in str(caught.value.hint)
    (given / "a.wav").write_bytes(b"ID3 and so on")
    with pytest.raises(UserError, match=r"a\.wav cannot be read as WAV"):
        load_calibration_audio(given, checkpoint, 1)
    wavfile.write(given / "a.wav", 16000, np.zeros(0, np.int16))
    with pytest.raises(UserError, match=r"a\.wav"):
        load_calibration_audio(given, checkpoint, 1)
