"""Compare the KL divergence, time and memory of 4-bit GPTQ (group size 64) with llm-compressor.

llm-compressor requires an older version of transformers, so it runs in a separate environment:

    python -m venv /tmp/peer && /tmp/peer/bin/pip install llmcompressor
    python benchmarks/quant_gptq.py --peer /tmp/peer/bin/python --dir DIR

Both tools write a symmetric compressed-tensors model in float32 on one thread, from the same tokens
of mlscale's default calibration text, with the same batch size. Times are those of whole commands,
so mlscale's include its evaluation and verification. Transformers loads each export, and its KL
divergence is measured on equal amounts of essays, quotations and C code from Debian packages.

llm-compressor runs once with each of `PEER_SETTINGS`. The one with the lowest KL divergence is then
timed against mlscale.
"""

from __future__ import annotations

import argparse
import json
import shutil
import sys
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
from helpers.measure import (
    Measurement,
    alternate,
    format_median_and_range,
    format_ratios,
    run_command,
)
from helpers.tiny_inputs import make_scratch_dir, write_tiny_model
from helpers.tiny_mode import IS_TINY, parse_arguments, report_omitted_peer

SEQ_LEN, GROUP_SIZE, BATCH_SIZE = 256, 64, 4
NUM_CALIBRATION_SEQUENCES, NUM_EVAL_SEQUENCES = 16, 4
"""The defaults of `mlscale quant quantize`."""
HELD_OUT_SEQUENCES_PER_SOURCE = 1 if IS_TINY else 21
PEER_SETTINGS = ("memoryless_minmax:0.01", "imatrix_mse:0.01", "imatrix_mse:0.1")
"""Observer and damping: the defaults, and the importance-weighted search of its documentation."""
ONE_THREAD = dict.fromkeys(("OMP_NUM_THREADS", "MKL_NUM_THREADS"), "1")


def quantize_with_llm_compressor(directory: str, ids_path: str, setting: str, out: str) -> None:
    """Load, quantize and save a model. This runs in the peer's environment."""
    from compressed_tensors.quantization import QuantizationArgs, QuantizationScheme
    from datasets import Dataset
    from llmcompressor import oneshot
    from llmcompressor.modifiers.quantization import GPTQModifier
    from transformers import AutoModelForCausalLM, AutoTokenizer

    observer, damping = setting.split(":")
    model = AutoModelForCausalLM.from_pretrained(directory, dtype="float32")
    weights = QuantizationArgs(
        num_bits=4,
        symmetric=True,
        strategy="group",
        group_size=GROUP_SIZE,
        observer=observer,
        # Without `strict`, the observer may fall back to an unweighted search.
        observer_kwargs={"strict": True} if observer == "imatrix_mse" else {},
    )
    head = model.get_output_embeddings()
    recipe = GPTQModifier(
        config_groups={"group_0": QuantizationScheme(targets=["Linear"], weights=weights)},
        ignore=[name for name, module in model.named_modules() if module is head],
        dampening_frac=float(damping),
        actorder="static",
    )
    ids = np.load(ids_path)[NUM_EVAL_SEQUENCES:]
    oneshot(
        model=model,
        processor=AutoTokenizer.from_pretrained(directory),
        dataset=Dataset.from_dict({"input_ids": ids, "attention_mask": np.ones_like(ids)}),
        batch_size=BATCH_SIZE,
        recipe=recipe,
        max_seq_length=SEQ_LEN,
        num_calibration_samples=len(ids),
    )
    model.save_pretrained(Path(out) / "model", save_compressed=True)
    # The export names Pythia's head as its checkpoint does, which Transformers does not match.
    path = Path(out) / "model" / "config.json"
    config = json.loads(path.read_text())
    config["quantization_config"]["ignore"] += recipe.ignore
    path.write_text(json.dumps(config))


def tokenize(text: str, directory: Path, num_sequences: int) -> Any:
    """Return the first sequences (B, N) of a text."""
    from transformers import AutoTokenizer

    from mlscale.quant.calibration.text import tokenize_prefix

    ids = tokenize_prefix(text, AutoTokenizer.from_pretrained(directory), num_sequences * SEQ_LEN)
    return np.reshape(ids, (num_sequences, SEQ_LEN))


def measure_kl(original: Path, exports: list[Path], ids_BN: Any) -> Any:
    """Return the mean KL divergence (exports, sequences) from the original model."""
    import torch
    from transformers import AutoModelForCausalLM

    reference, *models = (
        AutoModelForCausalLM.from_pretrained(path, dtype="float32") for path in (original, *exports)
    )
    rows = []
    with torch.no_grad():
        for ids_1N in torch.from_numpy(ids_BN)[:, None]:
            log_p = reference(ids_1N).logits.log_softmax(2)
            p = log_p.exp()
            log_qs = (model(ids_1N).logits.log_softmax(2) for model in models)
            rows.append([float((p * (log_p - log_q)).sum(2).mean()) for log_q in log_qs])
    return np.transpose(rows)


def format_mean_ratio(numerators: Any, denominators: Any) -> str:
    """Format the ratio of two means, with a paired 95% bootstrap interval over the sequences."""
    samples = np.random.default_rng(0).integers(len(numerators), size=(10_000, len(numerators)))
    ratios = numerators[samples].mean(1) / denominators[samples].mean(1)
    low, high = np.quantile(ratios, [0.025, 0.975])
    return f"{numerators.mean() / denominators.mean():.2f} ({low:.2f} to {high:.2f})"


def compare(model: str, args: argparse.Namespace) -> None:
    """Print the KL divergence of every setting, and the cost of mlscale and of the best one."""
    from helpers.kernel_variants import list_kernel_variants
    from text_corpus import read_held_out_texts

    from mlscale.core.data.hub_models import resolve_model_path
    from mlscale.quant.calibration.default_text import load_mixed_text

    directory, ids_path = resolve_model_path(Path(model)), args.dir / "ids.npy"
    num_sequences = NUM_EVAL_SEQUENCES + NUM_CALIBRATION_SEQUENCES
    np.save(ids_path, tokenize(load_mixed_text()[0], directory, num_sequences))
    texts = read_held_out_texts(args.dir)
    held_out = [tokenize(text, directory, HELD_OUT_SEQUENCES_PER_SOURCE) for text in texts]

    variants = list_kernel_variants()

    def run(name: str) -> Measurement:
        out = args.dir / name
        shutil.rmtree(out, ignore_errors=True)
        command = [args.peer, __file__, "--worker", directory, ids_path, name, out]
        if name in variants:
            command = [sys.executable, "-m", "mlscale", "quant", "quantize", "--ckpt", directory]
            command += ["--scheme", "gptq", "--text", ids_path, "--device", "cpu", "--out", out]
        return run_command(
            command, env=ONE_THREAD | {"HF_HUB_OFFLINE": "1"} | variants.get(name, {})
        )

    peer_settings = PEER_SETTINGS if args.peer else ()
    first = {name: run(name) for name in (*peer_settings, *variants)}
    exports = [args.dir / name / "model" for name in first]
    kl = dict(zip(first, measure_kl(directory, exports, np.concatenate(held_out)), strict=True))
    for name, values in kl.items():
        ratio, cpu_s = format_mean_ratio(kl["mlscale"], values), first[name].cpu_s
        print(f"{model}, {name}: KL {values.mean():.4f}, mlscale / this {ratio}, {cpu_s:.0f} s")
    if not args.peer:
        report_omitted_peer("llm-compressor", "pass the Python of its environment with --peer")
        return
    best = min(PEER_SETTINGS, key=lambda name: kl[name].mean())
    later = alternate({name: partial(run, name) for name in (*variants, best)}, args.rounds - 1)
    for variant in variants:
        print_costs(model, {name: [first[name], *later[name]] for name in (variant, best)})


def print_costs(model: str, runs: dict[str, list[Measurement]]) -> None:
    """Print the time and memory of two methods, and their ratios."""
    for key, unit in (("cpu_s", 1), ("peak_bytes", 1e9)):
        own, peer = ([getattr(usage, key) / unit for usage in usages] for usages in runs.values())
        values = " / ".join(map(format_median_and_range, (own, peer)))
        print(f"{model}, {key}, {' / '.join(runs)}: {values} = {format_ratios(own, peer)}")


def main() -> None:
    """Compare the tools on each model."""
    if sys.argv[1:2] == ["--worker"]:
        quantize_with_llm_compressor(*sys.argv[2:])
        return
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--peer", required=True, help="Python executable with llm-compressor")
    parser.add_argument("--dir", type=Path, required=True, help="Directory for the exports")
    parser.add_argument(
        "--models", default="HuggingFaceTB/SmolLM2-135M-Instruct,EleutherAI/pythia-160m"
    )
    parser.add_argument("--rounds", type=int, default=3)
    args = parse_arguments(
        parser, peer=None, dir=make_scratch_dir, models=write_tiny_model, rounds=1
    )
    args.dir.mkdir(parents=True, exist_ok=True)
    for model in args.models.split(","):
        compare(model, args)


if __name__ == "__main__":
    main()
