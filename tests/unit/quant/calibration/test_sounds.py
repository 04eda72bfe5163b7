"""WAV files of any rate and number of channels sound the same."""

from __future__ import annotations

import json
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any

import numpy as np
import pytest
from scipy.io import wavfile

from mlscale.core.errors import UserError
from mlscale.quant.calibration.sounds import load_calibration_audio, read_wav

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


def wave(rate: int, seconds: float = 0.5) -> Any:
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
def test_the_same_sound_saved_in_many_ways(rate: int, make: Any, tmp_path: Path) -> None:
    wavfile.write(tmp_path / "a.wav", rate, make(wave(rate)))
    found, own = read_wav(tmp_path / "a.wav", 16000)
    assert (own, found.shape) == (rate, (8000,))
    np.testing.assert_allclose(found[400:-400], wave(16000)[400:-400], atol=0.01)


def test_eight_bits_have_their_zero_in_the_middle(tmp_path: Path) -> None:
    wavfile.write(tmp_path / "a.wav", 16000, np.array([0, 128, 255], np.uint8))
    assert read_wav(tmp_path / "a.wav", 16000)[0].tolist() == [-1, 0, 127 / 128]


def test_a_folder_of_sounds(checkpoint: Any, tmp_path: Path) -> None:
    given = tmp_path / "given"
    given.mkdir()
    wavfile.write(given / "a.wav", 44100, wave(44100).astype(np.float32))
    wavfile.write(given / "b.WAV", 16000, wave(16000, 11).astype(np.float32))
    found = load_calibration_audio(given, checkpoint, 2)
    assert [one["input_values"].shape for one in found.inputs] == [(8000,), (160_000,)]
    assert found.notes == ("resampled from 44,100 to 16,000 samples a second",)


def test_tones_are_said_to_be_tones(checkpoint: Any) -> None:
    found, again = (load_calibration_audio(None, checkpoint, 2, seed=1) for _ in range(2))
    first, second = (one["input_values"] for one in found.inputs)
    assert not first.equal(second)
    assert found.source.sha256 == again.source.sha256
    assert (found.kind, found.notes[0][:30]) == ("tones", "the model is run on TONES, whi")


def test_what_is_no_wav(checkpoint: Any, tmp_path: Path) -> None:
    given = tmp_path / "given"
    given.mkdir()
    (given / "a.flac").write_bytes(b"fLaC")
    with pytest.raises(UserError, match="has sounds, but none as WAV") as caught:
        load_calibration_audio(given, checkpoint, 1)
    assert "ffmpeg" in str(caught.value.hint)
    (given / "a.wav").write_bytes(b"ID3 and so on")
    with pytest.raises(UserError, match=r"a\.wav cannot be read as WAV"):
        load_calibration_audio(given, checkpoint, 1)
    wavfile.write(given / "a.wav", 16000, np.zeros(0, np.int16))
    with pytest.raises(UserError, match=r"a\.wav"):
        load_calibration_audio(given, checkpoint, 1)
