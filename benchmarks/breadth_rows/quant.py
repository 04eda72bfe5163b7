"""The rows of `breadth.py` for quantization."""

from __future__ import annotations

import copy
import shutil
from pathlib import Path
from typing import TYPE_CHECKING, Any

from helpers.tiny_inputs import write_tiny_model

from breadth_rows.row import TRANSFORMERS_LIBRARIES, Row, link_input, run_mlscale
from breadth_rows.text import write_corpus

if TYPE_CHECKING:
    from collections.abc import Callable

SEQ_LEN = 128
DIFF_LAYER_WIDTH = 128
"""Wider layers would need over 10 GB for the usual input to take a second."""
MONITOR_INTERVAL = 10
NO_REPORT_FILE = "no_report.json"


def build(factory: str, size: int) -> tuple[Any, list[Any]]:
    """Return a model of `workloads.py` and its example batches."""
    from breadth_rows import workloads

    model, batches = getattr(workloads, factory)(size)
    return model, batches


def load(factory: str, size: int) -> tuple[Any, list[Any]]:
    """Return the same with the weights of the input."""
    import torch

    model, batches = build(factory, size)
    model.load_state_dict(torch.load("model.pt"))
    return model.eval(), batches


def make_weights_writer(factory: str) -> Callable[[int], None]:
    """Return a function that saves the weights of a model."""

    def write(size: int) -> None:
        import torch

        torch.save(build(factory, size)[0].state_dict(), "model.pt")

    write.__name__ = factory.removeprefix("build_")
    return write


def add_no_report_file(write: Callable[[int], None]) -> Callable[[int], None]:
    """Make a writer add the config file that commands without `--no-report` need instead."""

    def write_both(size: int) -> None:
        write(size)
        Path(NO_REPORT_FILE).write_text('{"report": false}')

    write_both.__name__ = f"{write.__name__}_no_report"
    return write_both


def write_llama(size: int) -> None:
    """Write a small Llama with some number of layers, and a text."""
    shutil.move(write_tiny_model(num_hidden_layers=size), "llama")
    link_input(write_corpus, 5_000, "corpus.txt")


def link_llama(size: int) -> None:
    """Use the same Llama for every amount of text."""
    link_input(write_llama, 2, "llama")
    link_input(write_corpus, 5_000, "corpus.txt")


def link_text_directory(size: int) -> None:
    """Use the same directory of text for every number of steps."""
    link_input(write_corpus, 5_000, "corpus.txt")
    Path("texts").mkdir()
    shutil.copy("corpus.txt", "texts")


def write_checkpoint_pair(size: int) -> None:
    """Write the weights of many small layers, as of experts, before and after a small change."""
    from safetensors.torch import save_file
    from torch import nn

    width = DIFF_LAYER_WIDTH
    layers = (nn.Sequential(nn.LayerNorm(width), nn.Linear(width, width)) for _ in range(size))
    weights = nn.Sequential(*layers).state_dict()
    save_file(weights, "before.safetensors")
    save_file({name: 1.01 * value + 1e-4 for name, value in weights.items()}, "after.safetensors")


def write_export(size: int) -> None:
    """Quantize a Llama."""
    link_input(write_llama, size, "llama")
    link_input(write_corpus, 5_000, "corpus.txt")
    run_mlscale(f"quant quantize {LLAMA} --num-sequences 1 --no-measure-speed --out export")


def round_to_int8(x: Any, dims: Any) -> tuple[Any, Any]:
    """Return int8 values as floats, and their scales over some dimensions."""
    scale = x.abs().amax(dims, keepdim=True).clamp_min(1e-12) / 127
    return (x / scale).round(), scale


def simulate_int8(model: Any) -> Any:
    """Return a copy of a model that rounds the weights and inputs of its layers."""
    import torch

    def round_input(layer: Any, inputs: Any) -> Any:
        dims = -1 if isinstance(layer, torch.nn.Linear) else (1, 2, 3)
        return torch.mul(*round_to_int8(inputs[0], dims))

    model = copy.deepcopy(model)
    for layer in model.modules():
        if isinstance(layer, torch.nn.Linear | torch.nn.Conv2d):
            dims = tuple(range(1, layer.weight.dim()))
            layer.weight.data = torch.mul(*round_to_int8(layer.weight.data, dims))
            layer.register_forward_pre_hook(round_input)
    return model


def compare_outputs(reference: Any, output: Any) -> float:
    """Return the KL divergence of logits, or the squared error of images."""
    from torch.nn import functional as F

    reference, output = (getattr(item, "logits", item) for item in (reference, output))
    if reference.dim() == 4:
        return float(F.mse_loss(output, reference))
    return float(
        F.kl_div(
            output.log_softmax(-1), reference.log_softmax(-1), log_target=True, reduction="sum"
        )
    )


def probe_by_hooks(model: Any, batches: list[Any]) -> None:
    """Print the error of each layer and of the whole model under w8a8."""
    import torch

    quantized = simulate_int8(model)
    pairs = dict(zip(model.modules(), quantized.modules(), strict=True))

    def print_error(layer: Any, inputs: Any, output: Any) -> None:
        print(inputs[0].abs().max(), (pairs[layer](*inputs) - output).norm() / output.norm())

    for layer in pairs:
        if isinstance(layer, torch.nn.Linear | torch.nn.Conv2d):
            layer.register_forward_hook(print_error)
    with torch.inference_mode():
        print(sum(compare_outputs(model(batch), quantized(batch)) for batch in batches))


def load_llama(num_sequences: int) -> tuple[Any, list[Any]]:
    """Return the Llama, and batches of eight sequences of the text."""
    from transformers import AutoModelForCausalLM, AutoTokenizer

    text = Path("corpus.txt").read_text()[: 4 * SEQ_LEN * num_sequences]
    ids = AutoTokenizer.from_pretrained("llama")(text, return_tensors="pt").input_ids[0]
    batches = ids[: SEQ_LEN * num_sequences].view(-1, SEQ_LEN).split(8)
    return AutoModelForCausalLM.from_pretrained("llama"), list(batches)


def probe_in_memory(size: int) -> None:
    """Probe a model that is already loaded."""
    from mlscale.quant import probe_model

    probe_model(*build("build_deep_mlp", size))


def save_int8(model: Any, batches: list[Any]) -> Any:
    """Save int8 weights, print the error of simulated w8a8, and return the simulation."""
    import torch
    from safetensors.torch import save_file

    tensors = {}
    for name, value in model.state_dict().items():
        tensors[name] = value
        if value.dim() == 2:
            codes, tensors[f"{name}_scale"] = round_to_int8(value, 1)
            tensors[name] = codes.to(torch.int8)
    save_file(tensors, "out/model.safetensors")
    quantized = simulate_int8(model)
    with torch.inference_mode():
        print(sum(compare_outputs(model(batch), quantized(batch)) for batch in batches))
    return quantized


def score_both_models(size: int) -> None:
    """Print the user's metric before and after quantization."""
    from breadth_rows.workloads import score_examples

    model, batches = load("build_mlp", size)
    for variant in (model, save_int8(model, batches)):
        print(sum(score_examples(variant)["accuracy"]) / size)


def diff_checkpoints(size: int) -> None:
    """Print the relative change of each tensor."""
    from safetensors.torch import load_file

    before, after = load_file("before.safetensors"), load_file("after.safetensors")
    for name, value in before.items():
        change = after[name] - value
        print(name, float(change.norm() / value.norm()), float(change.abs().max()))


def run_export(size: int, *, is_plain: bool = False) -> None:
    """Load a quantized model, or the original, and run it on 1,024 tokens."""
    import torch
    from transformers import AutoModelForCausalLM

    from mlscale.quant import load_quantized

    model = AutoModelForCausalLM.from_pretrained("llama") if is_plain else load_quantized("export")
    with torch.inference_mode():
        model(torch.arange(1_024).view(-1, SEQ_LEN))


def train_llama(size: int, *, is_plain: bool = False) -> None:
    """Train the Llama for some steps with the Transformers `Trainer`, and monitor its outliers."""
    import torch
    from transformers import AutoModelForCausalLM, Trainer, TrainingArguments

    model = AutoModelForCausalLM.from_pretrained("llama")
    torch.manual_seed(0)
    sequences = torch.randint(model.config.vocab_size, (256, 32))
    data = [{"input_ids": ids, "labels": ids} for ids in sequences]
    arguments = TrainingArguments(
        "out", max_steps=size, use_cpu=True, save_strategy="no", report_to="none", disable_tqdm=True
    )
    trainer = Trainer(model, arguments, train_dataset=data)
    if not is_plain:
        from mlscale.quant import OutlierMonitorCallback

        trainer.add_callback(OutlierMonitorCallback(every=MONITOR_INTERVAL))
    trainer.train()


def make_module_row(name: str, command: str, factory: str, **fields: Any) -> Row:
    """Return the row of a command that reads a custom module."""
    job = f"quant {command} --ckpt model.pt --model-factory {{workloads}}:{factory} --out out"
    write = make_weights_writer(factory)
    return Row(
        name=name,
        job=job,
        write=add_no_report_file(write) if NO_REPORT in command else write,
        **{"libraries": TRANSFORMERS_LIBRARIES, **fields},
    )


LLAMA = f"--ckpt llama --text corpus.txt --seq-len {SEQ_LEN}"
NO_REPORT = f"--config {NO_REPORT_FILE}"
TWO_RECIPES = "--weight-decays 0.1,0.01 --max-grad-norms 1 --dropouts 0 --dtypes float32 --seeds 1"
HOOKS = "Hooks: one scheme of five, and no ranking"
SAVE = "Rounds, saves and simulates, without reloading"
ROWS = [
    make_module_row(
        "quant-probe-image",
        f"probe {NO_REPORT}",
        "build_cnn",
        unit="thousand pixels",
        usual=130,
        plain=lambda size: probe_by_hooks(*load("build_cnn", size)),
        plain_job=HOOKS,
    ),
    make_module_row(
        "quant-probe-classes",
        f"probe --model-output logits {NO_REPORT}",
        "build_classifier",
        unit="classes",
        usual=50_000,
        smallest=10,
        plain=lambda size: probe_by_hooks(*load("build_classifier", size)),
        plain_job=HOOKS,
    ),
    Row(
        name="quant-probe-text",
        job=f"quant probe {LLAMA} --num-sequences {{size}} {NO_REPORT} --out out",
        write=add_no_report_file(link_llama),
        unit="sequences",
        usual=52,
        smallest=8,
        libraries=TRANSFORMERS_LIBRARIES,
        plain=lambda size: probe_by_hooks(*load_llama(size)),
        plain_job=HOOKS,
    ),
    Row(
        name="probe_model",
        job=probe_in_memory,
        unit="layers",
        usual=22,
        libraries=TRANSFORMERS_LIBRARIES,
        plain=lambda size: probe_by_hooks(*build("build_deep_mlp", size)),
        plain_job=HOOKS,
    ),
    make_module_row(
        "quant-quantize-module",
        "quantize",
        "build_deep_mlp",
        unit="layers",
        usual=33,
        plain=lambda size: save_int8(*load("build_deep_mlp", size)),
        plain_job=SAVE,
    ),
    make_module_row(
        "quant-quantize-task",
        "quantize --task {workloads}:score_examples",
        "build_mlp",
        unit="examples",
        usual=34_000,
        smallest=64,
        plain=score_both_models,
        plain_job="The metric twice, without an interval",
    ),
    make_module_row(
        "quant-quantize-w8",
        "quantize --scheme w8",
        "build_deep_mlp",
        unit="layers",
        usual=33,
        plain=lambda size: save_int8(*load("build_deep_mlp", size)),
        plain_job=SAVE,
    ),
    Row(
        name="quant-quantize-gguf",
        job=f"quant quantize {LLAMA} --format gguf --num-sequences 8 --out out",
        write=write_llama,
        unit="layers",
        usual=3,
        libraries=TRANSFORMERS_LIBRARIES,
    ),
    Row(
        name="quant-survey",
        job=f"quant survey --ckpts llama --text corpus.txt --seq-len {SEQ_LEN} "
        "--num-sequences {size} --out out",
        write=link_llama,
        unit="sequences",
        usual=96,
        smallest=8,
        libraries=TRANSFORMERS_LIBRARIES,
    ),
    Row(
        name="quant-diff",
        job="quant diff before.safetensors after.safetensors --out out",
        write=write_checkpoint_pair,
        unit="layers",
        usual=1_000,
        max_usual=1_500,
        libraries=TRANSFORMERS_LIBRARIES,
        plain=diff_checkpoints,
        plain_job="Norm and maximum of each change",
    ),
    Row(
        name="quant-recipe",
        job=f"quant recipe --data-dir texts {TWO_RECIPES} --steps {{size}} --workers 1 "
        f"{NO_REPORT} --out out",
        write=add_no_report_file(link_text_directory),
        unit="steps",
        usual=80,
        libraries=TRANSFORMERS_LIBRARIES,
    ),
    Row(
        name="OutlierMonitorCallback",
        job=train_llama,
        write=link_llama,
        unit="steps",
        usual=100,
        smallest=MONITOR_INTERVAL,
        libraries=TRANSFORMERS_LIBRARIES,
        plain=lambda size: train_llama(size, is_plain=True),
        plain_job=f"`Trainer` without the measurement every {MONITOR_INTERVAL} steps",
    ),
    Row(
        name="load_quantized",
        job=run_export,
        write=write_export,
        unit="layers",
        usual=80,
        max_usual=80,
        libraries=TRANSFORMERS_LIBRARIES,
        plain=lambda size: run_export(size, is_plain=True),
        plain_job="The float32 model",
    ),
]
