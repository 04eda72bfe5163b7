"""Load the stored models through the documented interfaces and compute outputs to compare."""

from __future__ import annotations

import json
import shutil
import tempfile
from pathlib import Path
from typing import Any

from commands import ADDED_IN_9C5F501, Command, read_records, run
from runner import run_python

PLACEHOLDER_DIR = "/data/study"
"""Replaces the working directory recorded in the stored runs."""
QUANTIZED = ("ct-int8", "ct-gptq", "mlscale-int8")
QUANTIZED_EXPERTS = ("ct-experts-int8", "ct-experts-gptq", "mlscale-experts")
QUANTIZED_FP8 = ("ct-fp8", "mlscale-fp8", "ct-experts-fp8")
QUANTIZED_MODULES = ("module-int8", "module-fp8", "module-4bit")
QD_ALGORITHMS = ("map-elites", "cma-me", "cma-mae", "sep-cma-mae")
GOSSIP_TRAINERS = ("transformers", "accelerate", "lightning", "loop")


def call_documented(folder: Path) -> dict[str, Any]:
    """Load the stored runs with the documented functions and return their outputs."""
    import torch

    from mlscale.pretrain import load_trained
    from mlscale.quant import load_quantized
    from mlscale.tokenize import open_ids

    ids = open_ids(folder / "encoded" / "ids.bin")
    window = ids.window(100, 130)
    trained = load_trained(folder / "encoder")
    inputs = trained.inputs(["the reader bakes again", "a painter"])
    with torch.no_grad():
        encoder_logits = trained.model(**inputs).logits[0, 1]
        int8_logits = load_quantized(folder / "int8")(torch.arange(40)[None]).logits[0, -1]
    return {
        "num_ids": len(ids),
        "window": [window.ids_W, window.document_W, window.word_W, window.in_word_W],
        "document": ids.document(0).ids_W[:20],
        "inputs": inputs["input_ids"],
        "encoder_logits": encoder_logits[:20],
        "int8_logits": int8_logits[:20],
    }


def compute_quantized_logits(folder: Path, names: tuple[str, ...] = QUANTIZED) -> dict[str, Any]:
    """Return the logits of each quantized decoder, loaded by mlscale."""
    from mlscale.quant import load_quantized

    return {name: compute_logits(load_quantized(folder / name)) for name in names}


def compute_transformers_logits(folder: Path, names: tuple[str, ...] = QUANTIZED) -> dict[str, Any]:
    """Return the logits of each compressed-tensors decoder, loaded by Transformers."""
    from transformers import AutoModelForCausalLM

    return {
        name: compute_logits(AutoModelForCausalLM.from_pretrained(folder / name / "model"))
        for name in names
        if name.startswith("ct-")
    }


def compute_expert_logits(folder: Path) -> dict[str, Any]:
    """Return the logits of each quantized mixture of experts, with both loaders."""
    return {
        "mlscale": compute_quantized_logits(folder, QUANTIZED_EXPERTS),
        "transformers": compute_transformers_logits(folder, QUANTIZED_EXPERTS),
    }


def compute_fp8_logits(folder: Path) -> dict[str, Any]:
    """Return the logits of each FP8 decoder, loaded by mlscale and by Transformers."""
    return {
        "mlscale": compute_quantized_logits(folder, QUANTIZED_FP8),
        "transformers": compute_transformers_logits(folder, ("ct-fp8",)),
    }


def compute_module_logits(
    folder: Path, names: tuple[str, ...] = QUANTIZED_MODULES
) -> dict[str, Any]:
    """Return the logits of each quantized module, loaded by mlscale and by its own script."""
    import runpy

    import torch

    from mlscale.quant import load_quantized

    build_module = runpy.run_path(str(folder / "net.py"))["Net"]
    ids = torch.tensor([[5, 1, 14]])
    outputs = {}
    for name in names:
        export = folder / name / "model"
        dequantize = runpy.run_path(str(export / "dequantize.py"))["dequantize_state_dict"]
        dequantized = build_module()
        dequantized.load_state_dict(dequantize(export))
        with torch.no_grad():
            outputs[name] = {
                "mlscale": load_quantized(folder / name, build_module())(ids),
                "dequantized": dequantized(ids),
            }
    return outputs


def compute_w8_logits(folder: Path) -> dict[str, Any]:
    """Return the logits of the decoder and of the module with int8 weights only."""
    decoder_logits = compute_quantized_logits(folder, ("mlscale-w8",))
    return decoder_logits | compute_module_logits(folder, ("module-w8",))


def compute_code_token_ids(folder: Path) -> dict[str, Any]:
    """Return the IDs that the code tokenizer gives with both loaders, and those that it stored."""
    from transformers import AutoTokenizer

    from mlscale.tokenize import load_tokenizer, open_ids

    code = "def build_model(ids):\n\tif ids[MASK]:\r\n        return  'é'\n"
    directory = folder / "code-tokenizer"
    tokenizer = load_tokenizer(str(directory))
    stored_ids = open_ids(folder / "code-encoded" / "ids.bin").document(0).ids_W
    assert tokenizer.decode(stored_ids.tolist()) == (folder / "task.py").read_text()
    return {
        "mlscale": tokenizer.encode(code).ids,
        "transformers": AutoTokenizer.from_pretrained(directory)(code)["input_ids"],
        "stored": stored_ids[:60],
    }


def compute_logits(decoder: Any) -> Any:
    """Return some logits after a short prompt, in which few activations can round differently."""
    import torch

    with torch.no_grad():
        return decoder(torch.tensor([[5, 17, 40]])).logits[0, -1, :32].float()


def compute_classifier_outputs(folder: Path) -> dict[str, Any]:
    """Return the logits, predictions and logged predictions of the fine-tuned model."""
    import torch

    from mlscale.pretrain import load_tuned
    from mlscale.pretrain.finetune.predictions import unpack

    tuned = load_tuned(folder / "tuned")
    with torch.no_grad():
        logits = tuned.model(**tuned.inputs(["the reader bakes again", "a painter"])).logits
    (predict,) = (command for command in ADDED_IN_9C5F501 if command.out == "predicted")
    result = run(predict, folder)
    records = read_records(folder / "tuned")
    return {
        "logits": logits,
        "predict": {part: result[part] for part in ("metrics", "tables")},
        "logged": [unpack(record["told"]) for record in records if record.get("told")],
    }


def compute_onnx_actions(folder: Path, export: str = "walk-export") -> dict[str, Any]:
    """Return the interface of an exported policy and its actions for a fixed observation."""
    import numpy as np
    import onnxruntime

    session = onnxruntime.InferenceSession(str(folder / export / "policy.onnx"))
    (declared,) = session.get_inputs()
    observation = np.linspace(-1, 1, declared.shape[1], dtype=np.float32)[None]
    return {
        "input": declared.name,
        "metadata": session.get_modelmeta().custom_metadata_map,
        "action": session.run(["action"], {declared.name: observation})[0],
    }


def compute_terrain_actions(folder: Path) -> dict[str, Any]:
    """Return the interface and actions of an exported policy that has a height scan."""
    return compute_onnx_actions(folder, "terrain-export")


def compute_custom_task_outputs(folder: Path) -> dict[str, Any]:
    """Return the outputs of the models that were trained on a custom task or with --model."""
    import runpy

    import torch
    from safetensors.torch import load_file
    from transformers import AutoModelForCausalLM

    model = runpy.run_path(str(folder / "task.py"))["build_model"]()
    tuned = AutoModelForCausalLM.from_pretrained(folder / "language-model-tuned" / "model")
    outputs = {"language-model-tuned": compute_logits(tuned)}
    for name in ("custom-decentral", "custom-batch", "custom-interlock"):
        model.load_state_dict(load_file(folder / name / "model.safetensors"))
        outputs[name] = model(torch.eye(4)).detach()
    return outputs


def compute_adapter_logits(folder: Path) -> Any:
    """Return the logits of the chat model with its trained LoRA adapter, loaded by PEFT."""
    from peft import PeftModel
    from transformers import AutoModelForCausalLM

    base = AutoModelForCausalLM.from_pretrained(folder / "chat-model")
    return compute_logits(PeftModel.from_pretrained(base, folder / "chat-tuned" / "model"))


def compute_token_row_logits(folder: Path) -> dict[str, Any]:
    """Return logits that depend on the token rows that each adapter trained, loaded by PEFT."""
    import torch
    from peft import PeftModel
    from transformers import AutoModelForCausalLM

    outputs = {}
    base_names = {"token-rows": "base-model", "interlock-token-rows": "untied-base-model"}
    for name, base_name in base_names.items():
        base = AutoModelForCausalLM.from_pretrained(folder / base_name)
        end_of_turn_id = base.config.vocab_size - 1
        model = PeftModel.from_pretrained(base, folder / name / "model")
        assert model.peft_config["default"].trainable_token_indices
        with torch.no_grad():
            outputs[name] = model(torch.tensor([[5, 17, end_of_turn_id]])).logits[0, -1, -32:]
    return outputs


def compute_classifier_adapter_logits(folder: Path) -> Any:
    """Return the logits of a classifier whose head is stored in its adapter, loaded by PEFT."""
    import torch
    from peft import PeftModel
    from transformers import AutoConfig, AutoModelForSequenceClassification

    adapter = folder / "classifier-adapter" / "model"
    config = AutoConfig.from_pretrained(adapter / "classifier_config.json")
    base = AutoModelForSequenceClassification.from_pretrained(
        folder / "language-model", config=config, ignore_mismatched_sizes=True
    )
    with torch.no_grad():
        return PeftModel.from_pretrained(base, adapter)(torch.tensor([[5, 17, 40]])).logits


def compute_trained_model_outputs(folder: Path) -> dict[str, Any]:
    """Return the outputs of the models that `mlscale.load_model` reads."""
    import runpy

    import torch

    import mlscale

    images = torch.linspace(0, 1, 64).reshape(1, 1, 8, 8)
    task = runpy.run_path(str(folder / "task.py"))["make_task"]()
    with torch.no_grad():
        outputs = {
            name: mlscale.load_model(folder / name)(images)
            for name in ("replicas", "batch-train", "interlock-train")
        }
        tuned = mlscale.load_model(folder / "language-model-tuned")
        outputs["language-model-tuned"] = compute_logits(tuned)
        for name in ("chat-tuned", "token-rows"):
            outputs[name] = compute_logits(load_adapter_run(folder, name))
        for group in ("decentral", "batch", "interlock"):
            name = f"custom-continued-{group}"
            outputs[name] = mlscale.load_model(folder / name, task)(torch.eye(4))
    return outputs


def load_adapter_run(folder: Path, name: str) -> Any:
    """Load a copy of a run whose adapter names its base model by an absolute path."""
    import mlscale

    with tempfile.TemporaryDirectory() as temporary:
        copy = shutil.copytree(folder / name, Path(temporary, name))
        file = copy / "model" / "adapter_config.json"
        text = file.read_text(encoding="utf-8").replace(PLACEHOLDER_DIR, folder.as_posix())
        file.write_text(text, encoding="utf-8")
        return mlscale.load_model(copy)


def compute_own_class_outputs(folder: Path) -> dict[str, Any]:
    """Return the outputs of models whose files name the module of the user's classes."""
    import importlib
    import sys
    from unittest import mock

    import torch

    import mlscale

    with mock.patch.object(sys, "path", [str(folder), *sys.path]):
        own_classes = importlib.import_module("own_classes")
    try:
        models = {
            "custom-adapter": own_classes.build_adapter(),
            "custom-registered": own_classes.build_registered(),
        }
        return {
            name: mlscale.load_model(folder / name, model)(torch.eye(4)).detach()
            for name, model in models.items()
        }
    finally:
        del sys.modules["own_classes"]


def compute_onnx_export_outputs(folder: Path) -> dict[str, Any]:
    """Return the outputs of the quantized ONNX models, computed from their own files."""
    import numpy as np
    import onnxruntime
    from tokenizers import Tokenizer

    tokenizer = Tokenizer.from_file(str(folder / "onnx-classifier" / "model" / "tokenizer.json"))
    encoding = tokenizer.encode("the reader bake again")
    inputs_by_export = {
        "onnx-classifier": {
            "input_ids": np.array([encoding.ids], np.int64),
            "attention_mask": np.array([encoding.attention_mask], np.int64),
            "token_type_ids": np.array([encoding.type_ids], np.int64),
        },
        "onnx-module": {"features": np.linspace(-1, 0.9, 32, dtype=np.float32)[None]},
    }
    outputs = {}
    for name, inputs in inputs_by_export.items():
        session = onnxruntime.InferenceSession(str(folder / name / "model" / "model.onnx"))
        declared = {item.name: inputs[item.name] for item in session.get_inputs()}
        outputs[name] = session.run(None, declared)[0]
    return outputs


def compute_onnx_file_outputs(folder: Path) -> dict[str, Any]:
    """Return the outputs of the quantized copies of an ONNX file."""
    import numpy as np
    import onnxruntime

    inputs = {"features": np.load(folder / "mlp.npz")["features"][:1]}
    files = {name: folder / name / "model" / "model.onnx" for name in ("onnx-file", "onnx-file-w8")}
    return {
        name: onnxruntime.InferenceSession(str(file)).run(None, inputs)[0]
        for name, file in files.items()
    }


def write_recorded_games(folder: Path) -> None:
    """Record games that end in different ways, for two seeds and both purposes."""
    import itertools

    import ale_py
    import gymnasium as gym

    from mlscale.rl.atari import RecordAtariScores

    gym.register_envs(ale_py)
    limits = {"training": {}, "evaluation": {"max_num_frames_per_episode": 700}}
    for (purpose, limit), seed in itertools.product(limits.items(), (1, 2)):
        directory = folder / "recorded" / "random" / f"seed{seed}"
        env = RecordAtariScores(gym.make("ALE/Breakout-v5", **limit), directory, purpose=purpose)
        env.action_space.seed(seed)
        env.reset(seed=seed)
        for _ in range(700):  # The last game is abandoned.
            if any(env.step(env.action_space.sample())[2:4]):
                env.reset()
        env.close()


def score_recorded_games(folder: Path) -> dict[str, Any]:
    """Return what `atari score` computes from the files of `RecordAtariScores`."""
    with tempfile.TemporaryDirectory() as out:
        result = run(Command("atari score recorded --no-report", out), folder)
    return {part: result[part] for part in ("metrics", "tables")}


def run_gossip_script(action: str, folder: Path, trainer: str) -> Any:
    """Save or resume the checkpoint of a trainer, and return the final model of each rank."""
    script = Path(__file__).with_name("gossip_checkpoints.py")
    process = run_python(script, action, folder / "gossip" / trainer, trainer)
    assert process.returncode == 0, process.stderr
    return json.loads(process.stdout)


def write_gossip_checkpoints(folder: Path) -> None:
    for trainer in GOSSIP_TRAINERS:
        (folder / "gossip" / trainer).mkdir(parents=True)
        run_gossip_script("save", folder, trainer)


def resume_transformers_checkpoint(folder: Path) -> Any:
    return run_gossip_script("resume", folder, "transformers")


def resume_accelerate_checkpoint(folder: Path) -> Any:
    return run_gossip_script("resume", folder, "accelerate")


def resume_lightning_checkpoint(folder: Path) -> Any:
    return run_gossip_script("resume", folder, "lightning")


def resume_gossip_state_dicts(folder: Path) -> Any:
    return run_gossip_script("resume", folder, "loop")


def make_qd_search(algorithm: str) -> Any:
    from mlscale.rl.qd import QdProblem, QdSearch

    problem = QdProblem(
        num_genes=4, descriptor_bounds=[(-1, 1), (-1, 1)], gene_bounds=(-1, 1), offset=-4
    )
    return QdSearch(problem, algorithm=algorithm, cells=(4, 4), batch_size=36, seed=0)


def run_qd_generation(search: Any) -> Any:
    """Evaluate the next batch of a search on the sphere function, and return its genomes."""
    genomes = search.ask()
    search.tell(-(genomes**2).sum(axis=1), descriptors=genomes[:, :2])
    return genomes


def write_qd_states(folder: Path) -> None:
    """Save a `QdSearch` of each algorithm while a batch awaits `tell`."""
    from safetensors.torch import save_file

    for algorithm in QD_ALGORITHMS:
        search = make_qd_search(algorithm)
        for _ in range(3):
            run_qd_generation(search)
        search.ask()
        save_file(search.state_dict(), folder / f"search-{algorithm}.safetensors")


def continue_qd_searches(folder: Path) -> dict[str, Any]:
    """Restore each stored `QdSearch`, and return its pending batch and its archive after `tell`."""
    from safetensors.torch import load_file

    outputs = {}
    for algorithm in QD_ALGORITHMS:
        search = make_qd_search(algorithm)
        search.load_state_dict(load_file(folder / f"search-{algorithm}.safetensors"))
        outputs[algorithm] = {
            "pending": run_qd_generation(search)[:4],
            "metrics": search.get_metrics(),
            "fitness": search.elites().fitness,
        }
        if algorithm == "map-elites":  # The CMA samples depend on the CPU's linear algebra kernels.
            outputs[algorithm]["next"] = search.ask()[:4]
    return outputs


LOADERS = {
    "9b14b53": (call_documented,),
    "9c5f501": (
        call_documented,
        compute_quantized_logits,
        compute_transformers_logits,
        compute_classifier_outputs,
        compute_onnx_actions,
    ),
}
"""For each released commit, the functions whose results are stored in expected.json."""
LOADERS["6b53bf4d"] = (
    *LOADERS["9c5f501"],
    compute_expert_logits,
    compute_terrain_actions,
    compute_custom_task_outputs,
    continue_qd_searches,
)
LOADERS["6fd205aa"] = (*LOADERS["6b53bf4d"], compute_adapter_logits)
LOADERS["8b5d5ca3"] = LOADERS["6fd205aa"]
LOADERS["0a5c0ae1"] = (*LOADERS["8b5d5ca3"], compute_token_row_logits)
LOADERS["afd388e5"] = (
    *LOADERS["0a5c0ae1"],
    compute_fp8_logits,
    compute_module_logits,
    compute_code_token_ids,
    compute_classifier_adapter_logits,
)
LOADERS["18552b64"] = (
    *LOADERS["afd388e5"],
    compute_trained_model_outputs,
    compute_own_class_outputs,
    compute_onnx_export_outputs,
    score_recorded_games,
    resume_transformers_checkpoint,
    resume_accelerate_checkpoint,
    resume_lightning_checkpoint,
    resume_gossip_state_dicts,
)
LOADERS["37b53ea4"] = (*LOADERS["18552b64"], compute_w8_logits, compute_onnx_file_outputs)
WRITERS = {
    continue_qd_searches: write_qd_states,
    score_recorded_games: write_recorded_games,
    resume_gossip_state_dicts: write_gossip_checkpoints,
}
"""The loaders whose files come from the Python API, with the function that writes those."""
QUANTIZED_LOADERS = (
    compute_quantized_logits,
    compute_transformers_logits,
    compute_expert_logits,
    compute_fp8_logits,
    compute_module_logits,
    compute_onnx_export_outputs,
    compute_onnx_file_outputs,
)
"""Loaders of models that round their activations."""


def to_lists(value: Any) -> Any:
    """Convert all arrays and tensors in a nested value to lists."""
    if isinstance(value, dict):
        return {key: to_lists(item) for key, item in value.items()}
    if isinstance(value, list):
        return [to_lists(item) for item in value]
    return value.tolist() if hasattr(value, "tolist") else value
