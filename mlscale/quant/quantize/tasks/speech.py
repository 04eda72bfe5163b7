"""The word error rate of a speech recognizer on whole recordings, as jiwer computes it.

Shape letters: N recordings; S samples; F frames.
"""

from __future__ import annotations

import functools
from collections.abc import Sequence
from pathlib import Path
from typing import Any, ClassVar

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from mlscale.core.data.source import DataSource
from mlscale.core.data.transformers_models import quiet_transformers
from mlscale.core.errors import UserError, summarize_error
from mlscale.core.inputs.file_filter import pause_file_tracking
from mlscale.core.system.shell import format_install_command
from mlscale.core.training.precision import autocast
from mlscale.quant.calibration.audio import read_wav
from mlscale.quant.calibration.images import load_processor
from mlscale.quant.loading.checkpoint import Checkpoint
from mlscale.quant.loading.tokenizers import read_tokenizer
from mlscale.quant.quantize.rows import TaskKind, TaskTable
from mlscale.quant.quantize.tasks.base import EvalTask, TaskModel
from mlscale.quant.quantize.tasks.changed_examples import ChangedExample
from mlscale.quant.quantize.tasks.changes import bound_unchanged, compare_ratios
from mlscale.quant.quantize.tasks.folders import hash_files
from mlscale.quant.quantize.tasks.transcripts import list_recordings

CTC_WINDOW_S = 60
"""A CTC model reads a longer recording in windows, because its memory grows with the length."""
CTC_CONTEXT_S = 5


def is_speech_recognizer(model: Any) -> bool:
    """Return whether a Transformers model turns audio into text."""
    takes_audio = getattr(model, "main_input_name", "") in ("input_features", "input_values")
    return takes_audio and (_is_ctc(model) or bool(model.can_generate()))


def _is_ctc(model: Any) -> bool:
    return type(model).__name__.endswith("ForCTC")


class SpeechTask(EvalTask[list[str]]):
    """Transcribes one recording at a time, with the model's own generation settings.

    Args:
        path: A directory of WAV files, or a table of their transcripts.
        checkpoint: A speech recognizer, with its feature extractor and tokenizer.
        column: The column of the transcripts, if the user named it.

    Raises:
        UserError: jiwer, the tokenizer or the recordings are missing.
    """

    kind: ClassVar[TaskKind] = "speech"

    def __init__(self, path: Path, checkpoint: Checkpoint, column: str | None) -> None:
        _import_jiwer()
        self._recordings = recordings = list_recordings(path, column)
        self._is_ctc = _is_ctc(checkpoint.model)
        self._extractor = load_processor(checkpoint, audio=True)
        self._rate = int(self._extractor.sampling_rate)
        self._tokenizer: Any = read_tokenizer(checkpoint.folder, None)[0]
        if self._tokenizer is None:
            raise UserError(
                f"--task needs the tokenizer of {checkpoint.path} to transcribe speech",
                "copy its files next to the checkpoint, or pass --base-model",
            )
        transcripts = recordings.transcripts or [""] * len(recordings.names)
        source = DataSource(
            name=f"audio in {recordings.directory.name or recordings.directory}",
            origin=path.as_posix(),
            sha256=hash_files(
                recordings.directory, zip(recordings.names, transcripts, strict=True)
            ),
            hashed="the name, size and transcript of each file",
            usage={"has_transcripts": recordings.transcripts is not None},
        )
        super().__init__(source.to_json(), recordings.notes)

    def measure(self, original: TaskModel) -> list[str]:
        """Return the transcript of each recording."""
        transcripts = self._transcribe_all(original)
        if not any(map(normalize_transcript, self._recordings.transcripts or transcripts)):
            raise UserError(
                f"the reference transcripts of {self.source['origin']} have no words",
                "pass recordings of speech, with their text in metadata.csv",
            )
        return transcripts

    def compare(self, before: list[str], quantized: TaskModel) -> TaskTable:
        """Count both models' word errors against the transcripts, or else the original's."""
        references = self._recordings.transcripts or before
        after = self._transcribe_all(quantized)
        old_N, new_N = (count_word_errors(references, hypotheses) for hypotheses in (before, after))
        given = self._recordings.transcripts or [""] * len(before)
        self.changed_examples = [
            ChangedExample((name,), expected, old, new)
            for name, expected, old, new in zip(
                self._recordings.names, given, before, after, strict=True
            )
            if old != new
        ]
        words_N = np.array([len(normalize_transcript(text).split()) for text in references], float)
        row = compare_ratios("word error rate", old_N, new_N, words_N)
        return self.make_table([bound_unchanged(row)])

    def _transcribe_all(self, model: TaskModel) -> list[str]:
        names = self._recordings.names
        transcribe = self._decode_ctc if self._is_ctc else self._generate
        transcripts: list[str] = []
        for name in names:
            model.on_progress(len(transcripts), len(names), "recordings")
            path = self._recordings.directory / name
            with pause_file_tracking():
                waveform_S, _ = read_wav(path, self._rate)
            try:
                with torch.no_grad(), quiet_transformers(), autocast(model.dtype, model.device):
                    transcripts.append(transcribe(model, waveform_S))
            except (IndexError, RuntimeError, TypeError, ValueError) as error:
                raise UserError(
                    f"the model cannot transcribe {path}: {summarize_error(error)}"
                ) from error
        return transcripts

    def _extract(
        self, waveform_S: NDArray[np.float32], device: str, **options: Any
    ) -> dict[str, Tensor]:
        features = self._extractor(
            waveform_S, sampling_rate=self._rate, return_tensors="pt", **options
        )
        return {name: tensor.to(device) for name, tensor in features.items()}

    def _generate(self, model: TaskModel, waveform_S: NDArray[np.float32]) -> str:
        # Whisper's extractor would truncate to 30 seconds. Its long-form decoding needs timestamps.
        if len(waveform_S) > getattr(self._extractor, "n_samples", len(waveform_S)):
            whole = {"truncation": False, "padding": "longest", "return_attention_mask": True}
            inputs = self._extract(waveform_S, model.device, **whole)
            options: dict[str, Any] = {"return_timestamps": True}
        else:
            inputs = self._extract(waveform_S, model.device)
            options = {}
        module: Any = model.module
        if module.generation_config.max_length in (None, 20):  # the default would end it early
            options["max_length"] = max(64, 12 * len(waveform_S) // self._rate)
            limit = getattr(module.config, "max_target_positions", options["max_length"])
            options["max_length"] = min(options["max_length"], limit)
        output = module.generate(**inputs, **options)
        ids = output if isinstance(output, torch.Tensor) else output["sequences"]
        return str(self._tokenizer.decode(ids[0], skip_special_tokens=True))

    def _decode_ctc(self, model: TaskModel, waveform_S: NDArray[np.float32]) -> str:
        window = CTC_WINDOW_S * self._rate
        context = CTC_CONTEXT_S * self._rate
        ids: list[int] = []
        for start in range(0, len(waveform_S), window):
            offset = min(start, context)
            part_S = waveform_S[start - offset : start + window + context]
            ids_F = model.module(**self._extract(part_S, model.device)).logits[0].argmax(dim=-1)
            first, last = (round(x * len(ids_F) / len(part_S)) for x in (offset, offset + window))
            ids += ids_F[first:last].tolist()
        return str(self._tokenizer.decode(ids))


def _import_jiwer() -> Any:
    try:
        import jiwer
    except ImportError:
        raise UserError(
            "the word error rate requires jiwer", format_install_command("speech")
        ) from None
    return jiwer


@functools.cache
def _make_normalizer() -> Any:
    jiwer = _import_jiwer()
    return jiwer.Compose(
        [
            jiwer.ToLowerCase(),
            jiwer.RemovePunctuation(),
            jiwer.RemoveWhiteSpace(replace_by_space=True),
            jiwer.RemoveMultipleSpaces(),
            jiwer.Strip(),
        ]
    )


def normalize_transcript(text: str) -> str:
    """Return a text in lowercase and without punctuation."""
    return str(_make_normalizer()(text))


def count_word_errors(references: Sequence[str], hypotheses: Sequence[str]) -> NDArray[np.float64]:
    """Return the substitutions, deletions and insertions (N,) of each normalized hypothesis."""
    jiwer = _import_jiwer()
    counts = []
    for pair in zip(references, hypotheses, strict=True):
        output = jiwer.process_words(*map(normalize_transcript, pair))
        counts.append(output.substitutions + output.deletions + output.insertions)
    return np.array(counts, float)
