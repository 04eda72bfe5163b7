"""The GGUF format with `--gguf-template`, which supplies the layout and the metadata."""

from __future__ import annotations

import json
from dataclasses import replace
from pathlib import Path
from typing import Any

import xxhash

from mlscale.quant.options import parse_memory_size
from mlscale.quant.quantize.gguf.activity import (
    count_calibration_tokens,
    get_active_expert_fraction,
)
from mlscale.quant.quantize.gguf.architecture import check_decoder
from mlscale.quant.quantize.gguf.format import TypedGgufFormat
from mlscale.quant.quantize.gguf.layout import GgufLayout, plan_gguf_layout
from mlscale.quant.quantize.gguf.template.contents import find_omitted_tensors, match_template
from mlscale.quant.quantize.gguf.template.files import open_template
from mlscale.quant.quantize.gguf.template.metadata import check_metadata, copy_metadata
from mlscale.quant.quantize.gguf.template.reranker import (
    SCORE_HEAD,
    check_score_head,
    list_score_labels,
)
from mlscale.quant.quantize.gguf.template.tokenization import correct_tokenization
from mlscale.quant.quantize.gguf.template.verify import TemplateVerifier
from mlscale.quant.quantize.gguf.verify import GgufVerification
from mlscale.quant.quantize.gguf.writer import GGUF_FILE_NAME, make_writer, serialize_entries
from mlscale.quant.quantize.provenance import add_provenance, note_dropped_keys
from mlscale.quant.quantize.rows import UnusedTensorsTable
from mlscale.quant.streaming.rows import to_index
from mlscale.quant.structure.multimodal import is_vision_language_model


class TemplateGgufFormat(TypedGgufFormat):
    """A GGUF file of any architecture, laid out like the user's unquantized file of the model."""

    _verifier: TemplateVerifier  # set by `_plan_file`

    def extend_fingerprint(self, fingerprint: str) -> str:
        """Add how a template arranges the weights, on which all stored steps depend."""
        digest = xxhash.xxh3_128(fingerprint.encode())
        for matrix in self.layout.matrices:
            digest.update(
                json.dumps([matrix.gguf_name, matrix.shape, matrix.module_names]).encode()
            )
            for piece in matrix.pieces:
                for values in (to_index(piece.rows), piece.columns_I, piece.scale_R1):
                    digest.update(b"" if values is None else values.numpy().tobytes())
        return digest.hexdigest()

    def check_outputs(self) -> None:
        """Compare the model with the template in llama.cpp."""
        for note in self._verifier.check_template():
            self.run.note(note)

    def describe_unused_tensors(self) -> UnusedTensorsTable:
        """Return the checkpoint's tensors that the template lacks, such as a vision tower."""
        return {"names": list(self.layout.contents.omitted), "kept_in": None}

    def _prepare_converter(self) -> None:
        """Do nothing, because the template takes the place of the built-in converter."""

    def _plan_file(self) -> tuple[GgufLayout, int]:
        config = self.config
        checkpoint = self.checkpoint
        model = self.model
        run = self.run
        check_decoder(model)
        template = open_template(config.gguf_template)
        notes = check_metadata(template.header, model, checkpoint.tokenizer)
        if SCORE_HEAD in template.tensors:
            check_score_head(template, model, checkpoint.tokenizer)
            notes.append(
                "the reported errors describe all tokens' logits, not only the reranker's scores"
            )
        self._load_embedder(list_score_labels(template))
        embedder = self._embedder
        contents = match_template(template, model, checkpoint.state, run.reporter.progress)
        omitted = find_omitted_tensors(template, contents, checkpoint.unused_tensors)
        contents = replace(contents, omitted=[*omitted, *contents.omitted])
        tokenization = correct_tokenization(
            template.header,
            model,
            checkpoint.tokenizer,
            is_generative=embedder is None and template.header.get_number("pooling_type") <= 0,
        )
        notes += tokenization.notes
        metadata = add_provenance(copy_metadata(tokenization.header), checkpoint, run)
        if embedder is not None and embedder.pooling_type is not None:
            writer = make_writer()
            writer.add_uint32(f"{template.header.architecture}.pooling_type", embedder.pooling_type)
            metadata = {**metadata, **serialize_entries(writer)}
        note_dropped_keys("template", template.header.entries, metadata, run)
        contents = replace(contents, metadata=metadata)
        if is_vision_language_model(model):
            notes.append(
                "the file has only the language model; llama.cpp reads the vision tower from the "
                "file that convert_hf_to_gguf.py --mmproj writes"
            )
        for note in notes:
            run.note(note)
        hidden_size = model.get_input_embeddings().weight.shape[1]
        max_memory = parse_memory_size(config.max_memory) if config.max_memory else None
        self._verifier = TemplateVerifier(
            template, contents, tokenization, model, max_memory, embedder
        )
        return (
            plan_gguf_layout(config, contents, _list_matrix_owners(model)),
            count_calibration_tokens(hidden_size, get_active_expert_fraction(template.header)),
        )

    def _verify_file(self, directory: Path) -> GgufVerification:
        return self._verifier.verify(directory / GGUF_FILE_NAME, self.progress.report_part)


def _list_matrix_owners(model: Any) -> list[str]:
    """Return the modules with a matrix, including routers, which the probe advises to keep."""
    return [name.rpartition(".")[0] for name, param in model.named_parameters() if param.dim() > 1]
