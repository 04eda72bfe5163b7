"""In every format, an export computes what the checkpoint's own library does, or is rejected.

`test_vision_models.py` has the same test for timm.
"""

import shutil
from pathlib import Path

import numpy as np
import pytest
import torch
import transformers
from export_outputs import FORMATS, assert_kept_or_named, assert_within_reported_error, run_onnx
from gguf_sources import CORPUS, make_backend, make_model, save_tokenizer
from matrix import nightly, pairwise
from onnx_cases import save_bert
from safetensors.torch import load_file

import mlscale
from mlscale.quant import load_quantized
from mlscale.quant.quantize.gguf import llama_cpp

pytestmark = pytest.mark.slow
for package in ("compressed_tensors", "gguf", "onnxscript", "peft"):
    pytest.importorskip(package)

ENCODER_HEADS = [
    "BertForSequenceClassification", "BertForTokenClassification", "BertForQuestionAnswering",
    "BertForMaskedLM", "BertForPreTraining", "BertForNextSentencePrediction", "BertModel",
]  # fmt: skip
IDS = torch.randint(5, 60, (24, 16), generator=torch.Generator().manual_seed(0))


@pytest.fixture(autouse=True)
def work_dir(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    np.save("ids.npy", IDS.numpy())


def export(export_format, ckpt="ckpt"):
    options = {"text": "ids.npy", "seq_len": 16, "num_eval_sequences": 8, "report": False}
    return mlscale.run(
        "quant.quantize", ckpt=ckpt, format=export_format, out="run", quiet=True, **options
    )


@torch.no_grad()
def check_export(model, export_format, unused, ckpt="ckpt"):
    """Export a checkpoint, and compare it with the model from which it was saved."""
    is_decoder = model.can_generate()
    if export_format == ("onnx" if is_decoder else "gguf"):
        with pytest.raises(mlscale.UserError, match=type(model).__name__):
            export(export_format, ckpt)
        return
    with torch.enable_grad():
        result = export(export_format, ckpt)
    assert_kept_or_named(unused, result, Path("run"))
    directory, ids = Path("run/model"), IDS[:8]
    if export_format == "gguf":
        if not shutil.which("llama-results"):
            pytest.skip("llama.cpp is not on PATH")
        ids, logits = llama_cpp.compute_prompt_logits(directory / "model.gguf", CORPUS[0])
        ids, outputs = ids[None], [logits[None]]
    elif export_format == "onnx":
        inputs = {"attention_mask": torch.ones_like(ids), "token_type_ids": torch.zeros_like(ids)}
        named = run_onnx(directory, inputs | {"input_ids": ids})
        named.pop("sentence_embedding", None)  # a backbone also gets a pooling
        outputs = list(named.values())
    elif export_format == "mlscale":
        outputs = load_quantized(directory)(ids).to_tuple()
    else:
        name = transformers.AutoConfig.from_pretrained(directory).architectures[0]
        reloaded = getattr(transformers, name).from_pretrained(directory, dtype=torch.float32)
        outputs = reloaded(ids).to_tuple()
    expected = [value for value in model(input_ids=ids).values() if torch.is_tensor(value)]
    assert_within_reported_error(outputs[0], expected[0], result)
    # The reported error describes the first output, but an export has all of them.
    for actual, other in zip(outputs[1 : len(expected)], expected[1:], strict=True):
        assert (actual - other).norm() < 0.1 * other.norm()


@pytest.mark.parametrize(
    ("class_name", "export_format"),
    [
        (pytest.param if (name, export_format) == (ENCODER_HEADS[2], "mlscale") else nightly)(
            name, export_format
        )
        for name in ENCODER_HEADS
        for export_format in FORMATS
    ],
)
def test_encoder_head(class_name, export_format):
    check_export(save_bert(Path("ckpt"), class_name), export_format, {})


@pytest.mark.nightly
@pytest.mark.parametrize("export_format", FORMATS)
def test_multiple_choice_head_is_rejected(export_format):
    save_bert(Path("ckpt"), "BertForMultipleChoice")
    with pytest.raises(mlscale.UserError, match=r"only input_ids|BertForMultipleChoice"):
        export(export_format)


def save_language_model(directory, head=None):
    model = make_model("llama", num_hidden_layers=1)
    model.save_pretrained(directory, state_dict=model.state_dict() | (head or {}))
    save_tokenizer(make_backend("gpt2"), Path(directory))
    return model


@pytest.mark.parametrize(
    "export_format", ["compressed-tensors", nightly("mlscale"), "onnx", "gguf"]
)
def test_value_head(export_format):
    # This is how TRL's AutoModelForCausalLMWithValueHead saves. TRL 1.21 no longer has the class.
    head = torch.nn.Linear(64, 1).state_dict(prefix="v_head.summary.")
    check_export(save_language_model("ckpt", head), export_format, dict(head))


def test_value_head_survives_quantizing_export_again():
    head = torch.nn.Linear(64, 1).state_dict(prefix="v_head.summary.")
    save_language_model("ckpt", head)
    for source, out in (("ckpt", "first"), ("first", "second")):
        mlscale.run("quant.quantize", ckpt=source, out=out, num_eval_sequences=0, quiet=True)
    (file,) = Path("second/model/unused_tensors").glob("*.safetensors")
    torch.testing.assert_close(load_file(file), dict(head), rtol=0, atol=0)


@pytest.mark.parametrize(
    ("task_type", "export_format"), pairwise(["SEQ_CLS", "CAUSAL_LM"], FORMATS)
)
def test_peft_adapter(task_type, export_format):
    import peft

    if task_type == "CAUSAL_LM":
        save_language_model("base")
        base = transformers.AutoModelForCausalLM.from_pretrained("base")
        unused = {}
    else:
        state = save_bert(Path("base"), "BertForPreTraining").state_dict()
        unused = {
            name: x for name, x in state.items() if name[:4] == "cls." and "decoder" not in name
        }
        base = transformers.AutoModelForSequenceClassification.from_pretrained("base", num_labels=3)
    model = peft.get_peft_model(base, peft.LoraConfig(task_type=task_type, init_lora_weights=False))
    model.save_pretrained("ckpt")
    check_export(model.eval().get_base_model(), export_format, unused)
