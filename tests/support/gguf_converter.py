"""Run llama.cpp's converter on the checkpoints of `gguf_architectures`."""

from __future__ import annotations

import importlib
import json
import logging
import os
import subprocess
import sys
from pathlib import Path
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Iterable

SOURCE_VARIABLE = "MLSCALE_LLAMA_CPP_SOURCE"
CONVERTER_MODULE = "convert_hf_to_gguf"
# Transformers saves no multi-token prediction layers, which the converter expects in these models.
MTP_MODEL_TYPES = ("qwen3_next", "qwen3_5")
TIMEOUT_SECONDS = 1800


def find_converter() -> Path | None:
    """Return the llama.cpp source directory in `MLSCALE_LLAMA_CPP_SOURCE`, or None if unset.

    Raises:
        FileNotFoundError: The directory has no converter. A typo must not skip tests silently.
    """
    value = os.environ.get(SOURCE_VARIABLE)
    if not value:
        return None
    source = Path(value).expanduser().resolve()
    if not (source / f"{CONVERTER_MODULE}.py").is_file():
        raise FileNotFoundError(f"{SOURCE_VARIABLE}: {CONVERTER_MODULE}.py not found in {source}")
    return source


def convert(jobs: Iterable[tuple[Path, Path, str]]) -> None:
    """Convert checkpoints offline, in one subprocess.

    The converter is slow to import, and brings its own version of the `gguf` package.

    Args:
        jobs: The model directory, output file and `--outtype` of each conversion. Every model
            must have a tokenizer of the "qwen2" or "qwen35" style of `gguf_sources`.

    Raises:
        RuntimeError: The converter is unavailable, or a job failed. The other jobs still run.
    """
    source = find_converter()
    if source is None:
        raise RuntimeError(f"set {SOURCE_VARIABLE} to a llama.cpp source directory")
    env = os.environ | {"HF_HUB_OFFLINE": "1", "HF_HUB_DISABLE_TELEMETRY": "1"}
    env.pop("NO_LOCAL_GGUF", None)
    process = subprocess.run(
        [sys.executable, "-B", __file__, str(source)],
        input=json.dumps(list(jobs), default=os.fspath),
        capture_output=True,
        text=True,
        env=env,
        timeout=TIMEOUT_SECONDS,
        check=False,
    )
    if process.returncode != 0:
        raise RuntimeError(f"the converter exited with {process.returncode}:\n{process.stderr}")


def _recognize_pre_tokenizer(_model: Any, tokenizer: Any) -> str:
    from gguf_sources import PATTERNS

    spec = tokenizer.backend_tokenizer.to_str()
    for style in ("qwen2", "qwen35"):  # llama.cpp uses the same names.
        if json.dumps(PATTERNS[style]) in spec:
            return style
    raise ValueError("expected a qwen2 or qwen35 pre-tokenizer")


def _run_jobs(source: str, jobs: list[list[str]]) -> int:
    sys.path.insert(0, source)
    logging.basicConfig(level=logging.ERROR)
    converter: Any = importlib.import_module(CONVERTER_MODULE)
    get_model_class = converter.get_model_class

    def get_byte_level_class(*args: Any, **kwargs: Any) -> Any:
        # The converter infers the tokenizer type from the architecture, and the pre-tokenizer
        # from a hash of published vocabularies. Select its byte-level BPE reader instead.
        model_class = get_model_class(*args, **kwargs)
        model_class.set_vocab = model_class._set_vocab_gpt2
        model_class.get_vocab_base_pre = _recognize_pre_tokenizer
        return model_class

    converter.get_model_class = get_byte_level_class
    exit_code = 0
    for directory, output, outtype in jobs:
        sys.argv = [CONVERTER_MODULE, directory, "--outfile", output, "--outtype", outtype]
        try:
            config = json.loads(Path(directory, "config.json").read_text())
            if config["model_type"].startswith(MTP_MODEL_TYPES):
                sys.argv.append("--no-mtp")
            converter.main()
        except (Exception, SystemExit):
            logging.getLogger(__name__).exception("cannot convert %s to %s", directory, outtype)
            exit_code = 1
    return exit_code


if __name__ == "__main__":
    sys.exit(_run_jobs(sys.argv[1], json.load(sys.stdin)))
