"""Runs that start from a checkpoint: their defaults, their initial loss and their saved model."""

import json
from pathlib import Path

import finetuning_architectures as architectures
import pytest
import torch
import transformers
from matrix import nightly
from PIL import Image
from runner import run_python

import mlscale
from mlscale.decentral.training.config import TrainConfig
from mlscale.supervised.tasks.evaluation import evaluate
from mlscale.supervised.tasks.pretrained.image_learning_rates import BATCH_NORM_LR, DINOV2_LR
from mlscale.supervised.tasks.registry import load_task

peft = pytest.importorskip("peft")
pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore::UserWarning")]

COMMANDS = {
    "batch": ("batch.train", {"micro_batch_size": 2}),
    "simulate": ("decentral.train", {"gpus": 2, "engine": "simulate"}),
    "replicas": ("decentral.train", {"gpus": 2}),
    "one": ("interlock.train", {"stages": 2, "micro_batches": 1, "engine": "one"}),
    "stages": ("interlock.train", {"stages": 2, "micro_batches": 1}),
}
VIT_SIZES = {"hidden_size": 8, "intermediate_size": 8, "num_attention_heads": 2, "image_size": 8}


@pytest.fixture(autouse=True)
def working_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    architectures.write_conversations(Path("chats.jsonl"), 20)


def train(engine, **options):
    command, settings = COMMANDS[engine]
    settings = {"model": "base", "epochs": 1, "batch_size": 4, "out": "run", **settings, **options}
    return mlscale.run(command, quiet=True, **settings)


def compute_loss(model, data="chats.jsonl"):
    task = load_task(TrainConfig(task="transformers", model="base", data=data))
    with torch.no_grad():
        batch = task.get_batch(torch.arange(len(task.test)).numpy(), split="test")
        return model.eval()(**{**batch.inputs, "labels": batch.targets}).loss.item()


def load_base():
    return transformers.AutoModelForCausalLM.from_pretrained("base", dtype=torch.float32)


def save_images_and_model(model):
    model.save_pretrained("base")
    transformers.ConvNextImageProcessorPil(size={"shortest_edge": 8}).save_pretrained("base")
    for split in ("train", "val"):
        for color in ("blue", "red"):
            Path("images", split, color).mkdir(parents=True)
            for index in range(4):
                size = (9 + index, 12 + len(split))
                Image.new("RGB", size, color).save(f"images/{split}/{color}/{index}.png")


@pytest.mark.parametrize(
    ("engine", "lora_rank"),
    [
        ("batch", 2),
        ("simulate", None),
        ("one", None),
        *(nightly(engine, rank) for engine in ("replicas", "stages") for rank in (None, 2)),
    ],
)
def test_finetuning_reports_the_losses_of_the_base_and_the_loaded_model(engine, lora_rank):
    architectures.save_checkpoint("llama", Path("base"))
    result = train(engine, data="chats.jsonl", lr=0.01, lora_rank=lora_rank)
    initial, final = (result.metrics[name].value for name in ("initial_test_loss", "test_loss"))
    assert initial == pytest.approx(compute_loss(load_base()), rel=1e-4)
    assert final == pytest.approx(compute_loss(mlscale.load_model("run")), rel=1e-4)
    assert "training lowered the test loss from" in result.answer.lower()
    assert "Next-token accuracy" in Path("run/report.html").read_text("utf-8")

    file = Path("run/result.json")  # as if the process had been killed after its last checkpoint
    file.write_text(json.dumps(json.loads(file.read_text()) | {"status": "unfinished"}))
    resumed = train(engine, data="chats.jsonl", lr=0.01, lora_rank=lora_rank)
    assert resumed.metrics["initial_test_loss"].value == initial


@pytest.mark.nightly
@pytest.mark.parametrize("command", ["decentral", "interlock"])
def test_torchrun_reports_the_initial_loss(command):
    architectures.save_checkpoint("llama", Path("base"))
    flags = "--model base --data chats.jsonl --epochs 1 --batch-size 4 --lora-rank 2 --out run"
    launch = f"-m torch.distributed.run --standalone --nproc-per-node 2 -m mlscale {command} train"
    completed = run_python(*launch.split(), *flags.split(), cwd=Path.cwd())
    assert completed.returncode == 0, completed.stderr
    initial = mlscale.load_result("run").metrics["initial_test_loss"].value
    assert initial == pytest.approx(compute_loss(load_base()), rel=1e-4)


@pytest.mark.nightly
@pytest.mark.parametrize("lora_rank", [None, 2])
@pytest.mark.parametrize("model_type", ["gemma3", "qwen3_5"])
def test_load_model_loads_a_language_model_with_towers(model_type, lora_rank):
    architectures.save_checkpoint(model_type, Path("base"), is_base=True)
    result = train("batch", data="chats.jsonl", lr=0.01, lora_rank=lora_rank)
    loss = compute_loss(mlscale.load_model("run"))
    assert loss == pytest.approx(result.metrics["test_loss"].value, rel=1e-4)


def test_overwritten_run_measures_its_own_initial_loss():
    architectures.save_checkpoint("llama", Path("base"))
    first = train("batch", data="chats.jsonl", lr=0.01, out="first")
    train("batch", data="chats.jsonl")
    second = train("batch", data="chats.jsonl", model="first", overwrite=True)
    expected = first.metrics["test_loss"].value
    assert second.metrics["initial_test_loss"].value == pytest.approx(expected, rel=1e-4)


def test_default_lr_of_a_resnet_is_higher_unless_a_stored_run_had_the_other():
    config = transformers.ResNetConfig(embedding_size=4, hidden_sizes=[4], depths=[1])
    save_images_and_model(transformers.ResNetForImageClassification(config))
    result = train("simulate", data="images")
    assert result.protocol["lr"] == BATCH_NORM_LR
    loss = compute_loss(mlscale.load_model("run"), "images")
    assert loss == pytest.approx(result.metrics["test_loss"].value, rel=1e-4)
    assert train("simulate", data="images", lr=5e-5, out="earlier").protocol["lr"] == 5e-5
    assert train("simulate", data="images", out="earlier").protocol["lr"] == 5e-5


@pytest.mark.parametrize(("family", "lr"), [("Dinov2", DINOV2_LR), ("ViT", None)])
def test_default_lr_of_dinov2_is_lower_than_that_of_a_vit(family, lr):
    config = getattr(transformers, f"{family}Config")(
        num_hidden_layers=1, patch_size=4, **VIT_SIZES
    )
    save_images_and_model(transformers.AutoModel.from_config(config))
    assert load_task(TrainConfig(task="transformers", model="base", data="images")).lr == lr


def test_load_model_loads_the_adapter_and_head_of_a_classifier():
    config = transformers.ViTConfig(num_hidden_layers=1, patch_size=4, **VIT_SIZES)
    save_images_and_model(transformers.ViTForImageClassification(config))
    result = train("simulate", data="images", lora_rank=2, lr=0.01)
    loss = compute_loss(mlscale.load_model("run"), "images")
    assert loss == pytest.approx(result.metrics["test_loss"].value, rel=1e-4)


@pytest.mark.parametrize("wrap", ["{}", "peft.get_peft_model({}, peft.LoraConfig(r=2))"])
def test_load_model_fills_the_transformers_model_of_a_custom_task(wrap):
    architectures.save_checkpoint("llama", Path("base"))
    build = wrap.format("transformers.AutoModelForCausalLM.from_pretrained('base')")
    source = (
        "import mlscale, peft, torch, transformers\n"
        "rows = [{'input_ids': ids, 'labels': ids} for ids in torch.arange(96).view(12, 8) % 7]\n"
        f"make_task = lambda: mlscale.Task(lambda: {build}, rows[:8], rows[8:])\n"
    )
    Path("language_task.py").write_text(source)
    result = train("batch", model=None, task="language_task.py:make_task", lr=0.01)
    assert "next-token accuracy" in result.answer
    task = load_task(TrainConfig(task="language_task.py:make_task"))
    ids = (torch.arange(96).view(12, 8) % 7)[8:]
    initial = load_base()(ids, labels=ids).loss.item()
    assert result.metrics["initial_test_loss"].value == pytest.approx(initial, rel=1e-4)
    (final,) = evaluate(task, [mlscale.load_model("run", task.make_model(5))])
    assert result.metrics["test_loss"].value == pytest.approx(final["test_loss"], rel=1e-4)


def test_adapter_moves_with_its_project_and_rejects_a_changed_base(tmp_path, monkeypatch):
    Path("project").mkdir()
    Path("chats.jsonl").rename("project/chats.jsonl")
    monkeypatch.chdir("project")
    architectures.save_checkpoint("llama", Path("base"))
    options = {"data": "chats.jsonl", "lr": 0.01, "lora_rank": 2}
    train("batch", **options)
    ids = torch.arange(1, 9)[None]
    trained = mlscale.load_model("run")(ids).logits

    # Another model takes the old path, and the moved one gets a file that does not matter.
    monkeypatch.chdir(tmp_path)
    Path("project").rename("moved")
    other = transformers.AutoModelForCausalLM.from_pretrained("moved/base")
    other.model.norm.weight.data *= 2
    other.save_pretrained("project/base")
    Path("moved/base/scores.json").write_text("{}")
    Path("moved/base/model.safetensors").touch()
    assert torch.equal(mlscale.load_model("moved/run")(ids).logits, trained)
    Path("moved/base/scores.json").unlink()
    assert mlscale.run("runs.resume", run="moved/run", quiet=True).status == "complete"

    monkeypatch.chdir("moved")
    other.save_pretrained("base")
    for load in (
        lambda: mlscale.load_model("run"),
        lambda: train("batch", model="run", data="chats.jsonl", out="further"),
        lambda: train("batch", **options, continue_from="run", out="continued"),
        lambda: mlscale.run("quant.quantize", ckpt="run/model", out="int8", quiet=True),
    ):
        with pytest.raises(mlscale.UserError, match=r"base/model\.safetensors has changed"):
            load()
    Path("run/run_manifest.json").unlink()
    assert not torch.equal(mlscale.load_model("run")(ids).logits, trained)


def test_adapter_loads_a_hub_base_at_its_stored_commit(tmp_path, monkeypatch):
    def publish(commit):
        directory = repository / "snapshots" / commit
        architectures.save_checkpoint("llama", directory)
        (repository / "refs/main").write_text(commit)
        return directory

    repository = tmp_path / "hub/models--lab--base"
    (repository / "refs").mkdir(parents=True)
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_CACHE", str(repository.parent))
    publish("a" * 40)
    train("batch", model="lab/base", data="chats.jsonl", lr=0.01, lora_rank=2)
    ids = torch.arange(1, 9)[None]
    trained = mlscale.load_model("run")(ids).logits
    later = publish("b" * 40)
    other = transformers.AutoModelForCausalLM.from_pretrained(later)
    other.model.norm.weight.data *= 2
    other.save_pretrained(later)
    assert torch.equal(mlscale.load_model("run")(ids).logits, trained)
