"""mlscale loads no model with Hub kernels, and leaves the caller's process as it was."""

import ast
import gc
import importlib
import json
import os
import re
import runpy
import sys
import types
from pathlib import Path

import pytest
import torch
import transformers
from transformers.integrations import hub_kernels as integration

import mlscale
from mlscale.core.data.kernel_settings import remove_hub_kernels
from mlscale.core.engine import preload
from mlscale.core.system.hub_kernels import disable_hub_kernels
from mlscale.supervised.tasks.pretrained.models import open_pretrained_model

PACKAGE_DIR = Path(mlscale.__file__).parent
STANDALONE_FILE = PACKAGE_DIR / "quant" / "runtime" / "standalone.py"
"""Copied into exports, where it runs without mlscale as a part of the user's own call."""
LOADER = re.compile(r"\b(from_pretrained|from_config|get_peft_model)\b|^(transformers\.)?pipeline$")
NOT_A_MODEL = re.compile(r"Config|config\b.*\.from_|config_class|Tokenizer|ObservationLayout")
PREPROCESSOR_FILES = ("image.py", "image_text.py", "images.py")
MODEL_CLASS = re.compile(
    r"(For[A-Z]\w+|Model)$|^(cls|\w*_cls|\w*_class|(type|getattr|get_\w*class)\(.*\))$"
)


def builds_model(call, file_name):
    """Return whether a call loads a model, or passes a config to something like a model class."""
    function = ast.unparse(call.func)
    if LOADER.search(function):
        return not NOT_A_MODEL.search(function) and file_name not in PREPROCESSOR_FILES
    has_config = bool(call.args) and re.search(r"config\)?$", ast.unparse(call.args[0]))
    is_lookup = re.match(r"(find|get)_\w+$", function)
    return bool(has_config and MODEL_CLASS.search(function) and not is_lookup)


def find_unguarded_calls(node, file_name=""):
    guards = [*getattr(node, "decorator_list", ()), *getattr(node, "items", ())]
    if any(ast.unparse(guard) == "disable_hub_kernels()" for guard in guards):
        return
    if isinstance(node, ast.Call) and builds_model(node, file_name):
        yield f"{node.lineno}: {ast.unparse(node.func)}"
    for child in ast.iter_child_nodes(node):
        yield from find_unguarded_calls(child, file_name)


def test_package_builds_models_only_with_hub_kernels_disabled():
    unguarded = []
    for path in sorted(set(PACKAGE_DIR.rglob("*.py")) - {STANDALONE_FILE}):
        source = path.read_text(encoding="utf-8")
        if re.search(r"transformers|peft|from_pretrained|from_config", source, re.IGNORECASE):
            calls = find_unguarded_calls(ast.parse(source), path.name)
            unguarded += [f"{path}:{call}" for call in calls]
    assert not unguarded


@pytest.mark.parametrize(
    "call",
    [
        "auto_class.from_pretrained(directory)",
        "transformers.AutoModel.from_config(config)",
        "peft.get_peft_model(model, settings)",
        "pipeline('fill-mask', directory)",
        "LlamaForCausalLM(config)",
        "type(model)(copy.deepcopy(model.config))",
        "getattr(transformers, name)(config)",
        "cls(config, **options)",
    ],
)
def test_source_check_finds_unguarded_call(call):
    assert list(find_unguarded_calls(ast.parse(call)))
    assert not list(find_unguarded_calls(ast.parse(f"with disable_hub_kernels(): {call}")))


@pytest.fixture
def downloaders(monkeypatch):
    """Replace the `kernels` package, and return a function that lists the ways to download."""
    kernels = types.ModuleType("kernels")
    kernels.get_kernel = lambda: "kernel"
    kernels.LayerRepository = type("LayerRepository", (), {"load": lambda self: "kernel"})
    monkeypatch.setitem(sys.modules, "kernels", kernels)
    monkeypatch.setattr(integration, "get_kernel_hub", kernels.get_kernel, raising=False)
    return lambda: [kernels.get_kernel, kernels.LayerRepository().load, integration.get_kernel_hub]


@pytest.fixture(autouse=True)
def unset_variable(monkeypatch):
    monkeypatch.delenv("USE_HUB_KERNELS", raising=False)


@pytest.mark.parametrize("value", [None, "0", "no"])
def test_disable_hub_kernels_blocks_downloads_only_inside(value, downloaders, monkeypatch):
    if value is not None:
        monkeypatch.setenv("USE_HUB_KERNELS", value)
    before = downloaders()
    with disable_hub_kernels():
        with disable_hub_kernels():
            pass
        assert os.environ["USE_HUB_KERNELS"] == "0"
        imported_inside = downloaders()
        for download in imported_inside:
            with pytest.raises(ImportError, match="USE_HUB_KERNELS=1"):
                download()
    assert os.environ.get("USE_HUB_KERNELS") == value
    assert downloaders()[0] is before[0]
    assert [download() for download in downloaders() + imported_inside] == ["kernel"] * 6


@pytest.mark.parametrize("value", ["1", "YES"])
def test_hub_kernels_stay_on_if_allowed(value, downloaders, monkeypatch):
    monkeypatch.setenv("USE_HUB_KERNELS", value)
    config = transformers.LlamaConfig(attn_implementation="kernels-community/flash-attn2")
    remove_hub_kernels(config)
    assert config._attn_implementation == "kernels-community/flash-attn2"
    with disable_hub_kernels():
        assert os.environ["USE_HUB_KERNELS"] == value
        assert [download() for download in downloaders()] == ["kernel"] * 3


def test_preload_imports_models_with_hub_kernels_disabled(monkeypatch):
    names = ["transformers.models.gpt_neo.modeling_gpt_neo", "users_module"]
    values = {}
    monkeypatch.setenv(preload.PRELOAD_ENV_VAR, ",".join(names))
    monkeypatch.setattr(gc, "freeze", lambda: None)
    monkeypatch.setattr(
        importlib, "import_module", lambda name: values.update({name: os.getenv("USE_HUB_KERNELS")})
    )
    runpy.run_path(preload.__file__)
    assert [values[name] for name in names] == ["0", None]


def test_remove_hub_kernels_resets_only_hub_settings():
    config = transformers.LlavaConfig(
        attn_implementation={"": "a/b", "text_config": "paged|a/b", "vision_config": "eager"},
        experts_implementation={"": "batched_mm", "text_config": "sonicmoe"},
        quantization_config={"quant_method": "fp8"},
    )
    remove_hub_kernels(config)
    configs = [config, config.text_config, config.vision_config]
    assert [item._attn_implementation for item in configs] == [None, None, "eager"]
    assert [item._experts_implementation for item in configs] == ["batched_mm", None, None]
    assert config.quantization_config["dequantize"]


def save_llama(directory, **settings):
    config = transformers.LlamaConfig(
        vocab_size=16,
        hidden_size=8,
        intermediate_size=8,
        num_hidden_layers=1,
        num_attention_heads=1,
    )
    transformers.LlamaForCausalLM(config).save_pretrained(directory)
    file = directory / "config.json"
    file.write_text(json.dumps(json.loads(file.read_bytes()) | settings), encoding="utf-8")
    return str(directory)


@pytest.mark.parametrize(
    "attention", ["sdpa", "flash_attention_3", "kernels-community/flash-attn2"]
)
def test_pretrained_model_loads_without_hub_kernels(attention, tmp_path):
    checkpoint = open_pretrained_model(save_llama(tmp_path, attn_implementation=attention))
    assert checkpoint.choose_seq_len(4, "causal-lm") == 4
    model = checkpoint.build("causal-lm").train()
    assert not model.use_kernels
    assert model.config._attn_implementation == "sdpa"
    assert "USE_HUB_KERNELS" not in os.environ


@pytest.mark.parametrize("value", ["0", "1"])
def test_load_skeleton_has_no_hub_kernels(value, tmp_path, monkeypatch):
    monkeypatch.setenv("USE_HUB_KERNELS", value)
    skeleton = (
        open_pretrained_model(save_llama(tmp_path)).load_skeleton(torch.float32).model.train()
    )
    assert skeleton.device.type == "meta"
    assert not skeleton.use_kernels
