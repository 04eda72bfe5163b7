"""Configuration of `mlscale tokenize encode`. Imported by `--help`, so keep imports light."""

from __future__ import annotations

from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final, Literal

from mlscale.core.config.fields import opt
from mlscale.core.config.validation import validate_fields
from mlscale.core.data.corpus.config import CorpusConfig
from mlscale.core.errors import UserError

DocumentBoundary = Literal["blank-lines", "lines", "files"]
NewlineMode = Literal["auto", "space", "keep", "exact"]
OutputFormat = Literal["bin", "parquet"]
DEFAULT_OUTPUT_STEM: Final = "ids"


@dataclass(frozen=True, slots=True, kw_only=True)
class EncodeConfig(CorpusConfig):
    """Configuration of `mlscale tokenize encode`."""

    tokenizer: Path = opt(help="Tokenizer directory, file or Hugging Face Hub ID.", metavar="PATH")
    spaces: Literal["own", "kept", "removed"] = opt(
        "own",
        help=(
            "Whether whitespace tokens are kept or removed; own follows how the tokenizer was "
            "trained."
        ),
    )
    flota: int | None = opt(
        None,
        help="Tokenize with FLOTA: keep only the K longest subwords of each word.",
        ge=1,
        metavar="K",
    )
    documents: Literal["auto", "blank-lines", "lines", "files"] = opt(
        "auto",
        help=(
            "Where documents end in text files; auto is files with --line-ends exact, and "
            "otherwise blank-lines. Each JSON or table record is always one document."
        ),
    )
    line_ends: NewlineMode = opt(
        "auto",
        help=(
            "Whether newlines within a document are replaced with a space or kept; exact encodes "
            "each text file unchanged. auto keeps all text, including the blank lines between "
            "documents, unless the tokenizer lacks newlines."
        ),
    )
    trim_records: bool = opt(
        False,
        help="Convert CRLF to LF in records and drop their trailing newlines, as in text files.",
        flag=False,
    )
    append_eos: bool = opt(
        False, help="Append the tokenizer's end-of-sequence (EOS) token to each document."
    )
    eos_token: str | None = opt(
        None,
        help="Token that --append-eos appends. Default: the tokenizer's EOS or separator token.",
        metavar="TOKEN",
    )
    words: bool = opt(
        True, help="Whether to write word boundaries. Encoding can be much faster without them."
    )
    format: OutputFormat = opt(
        "bin",
        help="Output format: memory-mappable token IDs (bin), or one Parquet row per document.",
    )
    file: Path | None = opt(
        None,
        help="Output path for the token IDs, without a suffix. Default: in the run directory.",
        flag=False,
    )
    workers: int | None = opt(
        None, help="Number of worker processes. Default: one per CPU core.", ge=1, may_change=True
    )
    stretch_mb: float = opt(
        16.0, help="Shard size: megabytes of text encoded between writes.", gt=0, flag=False
    )

    def __post_init__(self) -> None:
        """Validate the fields.

        Raises:
            UserError: A field is invalid.
        """
        validate_fields(self)


def resolve_output_path(config: EncodeConfig, out: Path | None) -> tuple[EncodeConfig, Path | None]:
    """Return the config and run directory for an `--out` value that may name a token ID file.

    For `ids.bin` or `ids.parquet`, the run directory is `ids.run`. Any other path is itself the run
    directory.

    Raises:
        UserError: The file's suffix conflicts with `--format`.
    """
    if out is None or out.suffix not in (".bin", ".parquet"):
        return config, out
    kind: OutputFormat = "bin" if out.suffix == ".bin" else "parquet"
    if config.format == "parquet" != kind:
        raise UserError(
            f"--format parquet conflicts with the output file {out.name}", "omit --format"
        )
    return replace(config, format=kind, file=out.with_suffix("")), out.with_suffix(".run")
