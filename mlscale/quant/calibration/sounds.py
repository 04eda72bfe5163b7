"""Sounds as a model takes them: from WAV files, or tones made up where there are none.

Shape letters: S samples; C channels.
"""

from __future__ import annotations

import warnings
from fractions import Fraction
from typing import TYPE_CHECKING, Any

import numpy as np

from mlscale.core.data.source import Source, hash_arrays
from mlscale.core.errors import UserError, one_line
from mlscale.quant.calibration.examples import Examples
from mlscale.quant.calibration.images import fewer, files_below, processor_of

if TYPE_CHECKING:
    from pathlib import Path

    from numpy.typing import NDArray

    from mlscale.quant.loading.checkpoint import Checkpoint

    Sound = NDArray[np.float32]

LONGEST_S = 10
"""Seconds of a sound that are heard; a model of spectra hears silence after them."""
TONE_S = 5
SUFFIXES = frozenset({".wav", ".wave"})
OTHERS = frozenset({".mp3", ".flac", ".ogg", ".opus", ".m4a", ".aac", ".wma", ".aiff", ".aif"})
CONVERT = "ffmpeg -i FILE file.wav makes it one"
TONES = "the model is run on TONES, which say little of speech; --audio DIR takes real sounds"


def sounds_of(
    folder: Path | None, checkpoint: Checkpoint, num_wanted: int, *, seed: int = 0
) -> Examples:
    """Return sounds as the model's arguments.

    Args:
        folder: With WAV files, in subfolders or not; None for tones.
        checkpoint: Of a model of sounds, with its processor.
        num_wanted: How many.
        seed: Of the tones.

    Raises:
        UserError: There is no processor, or no sound, or one cannot be read.
    """
    process = processor_of(checkpoint, sounds=True)
    rate = int(process.sampling_rate)
    if folder is None:
        rng = np.random.default_rng(seed)
        sounds, notes = [tone(rate, rng) for _ in range(num_wanted)], [TONES]
        name, origin, kind = "tones", f"harmonics of a gliding voice, seed {seed}", "tones"
    else:
        paths = _files(folder)
        read = [read_sound(path, rate) for path in paths[:num_wanted]]
        sounds = [sound_S for sound_S, _ in read]
        rates = sorted({one for _, one in read if one != rate})
        notes = fewer(len(paths), num_wanted, "sound")
        if rates:
            said = ", ".join(f"{one:,}" for one in rates)
            notes.append(f"resampled from {said} to {rate:,} samples a second")
        name, origin, kind = f"sounds of {folder.name or folder}", str(folder), "sounds"
    inputs = []
    for sound_S in sounds:
        heard = process(sound_S[: LONGEST_S * rate], sampling_rate=rate, return_tensors="pt")
        main = "input_features" if "input_features" in heard else "input_values"
        inputs.append({main: heard[main][0].float()})
    source = Source(
        name=name,
        origin=origin,
        version="",
        licence="",
        sha256=hash_arrays(sounds),
        hashed="type, shape and bytes of the sounds",
    )
    return Examples(inputs=tuple(inputs), source=source, kind=kind, notes=tuple(notes))


def _files(folder: Path) -> list[Path]:
    """Return the WAV files, or say what to do with the others."""
    try:
        return files_below(folder, SUFFIXES, "sounds")
    except UserError:
        if folder.is_dir() and any(one.suffix.lower() in OTHERS for one in folder.rglob("*")):
            raise UserError(f"{folder} has sounds, but none as WAV", CONVERT) from None
        raise


def read_sound(path: Path, rate: int) -> tuple[Sound, int]:
    """Return a sound (S,) at a rate, its channels as one, and the rate that it had.

    Raises:
        UserError: It is no WAV file, or an empty one.
    """
    from scipy.io import wavfile
    from scipy.signal import resample_poly

    try:
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")  # of chunks that hold no sound
            own, samples = wavfile.read(path)
    except Exception as error:  # noqa: BLE001 - files of any content raise any kind
        raise UserError(f"{path} cannot be read as WAV: {one_line(error)}", CONVERT) from None
    sound_S = _floats(np.asarray(samples))
    if not len(sound_S) or not own:
        raise UserError(f"{path} has no sound in it")
    if own != rate:
        ratio = Fraction(rate, int(own))
        sound_S = resample_poly(sound_S, ratio.numerator, ratio.denominator)
    return np.ascontiguousarray(sound_S, np.float32), int(own)


def _floats(samples: NDArray[Any]) -> Sound:
    """Return samples (S,) or (S, C) as one channel between -1 and 1."""
    values: Sound = samples.astype(np.float32)
    if samples.dtype == np.uint8:
        values = (values - np.float32(128)) / np.float32(128)
    elif np.issubdtype(samples.dtype, np.integer):
        values /= np.float32(2 ** (8 * samples.dtype.itemsize - 1))
    return values.mean(axis=1) if values.ndim == 2 else values


def tone(rate: int, rng: np.random.Generator) -> Sound:
    """Return a few seconds (S,) of harmonics that glide and swell, as those of a voice do."""
    time_S = np.arange(TONE_S * rate) / rate
    pitch_S = 140 + 40 * np.sin(2 * np.pi * (rng.uniform(0.2, 1) * time_S + rng.uniform()))
    phase_S = 2 * np.pi * np.cumsum(pitch_S) / rate
    loud_S = np.clip(np.sin(2 * np.pi * rng.uniform(1, 3) * time_S), 0, None)
    centre = rng.uniform(300, 900)  # of the formant, in hertz
    sound_S = np.zeros_like(time_S)
    for harmonic in range(1, 20):
        strength = np.exp(-(((harmonic * 140 - centre) / 400) ** 2))
        sound_S += strength * np.sin(harmonic * phase_S)
    sound_S = sound_S * loud_S + 0.01 * rng.standard_normal(len(time_S))
    return np.asarray(0.5 * sound_S / np.abs(sound_S).max(), np.float32)
