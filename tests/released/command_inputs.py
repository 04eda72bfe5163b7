"""The files and models that the commands in `commands` read."""

from __future__ import annotations

import importlib.util
import itertools
import json
from typing import TYPE_CHECKING, Any

from labeled_tables import make_labeled_table

if TYPE_CHECKING:
    from pathlib import Path

SUBJECTS = ("the reader", "a painter", "the teacher", "a worker", "our singer", "the builder")
VERBS = ("read", "paint", "teach", "work", "sing", "build", "play", "farm", "hunt", "bake")
ENDS = ("again", "unhappily", "quickly", "rereading", "unreadable notes", "without workable plans")

CHAT_TEMPLATE = (
    "{% for message in messages %}<s>{{ message.role }}:{{ message.content }}</s>{% endfor %}"
    "{% if add_generation_prompt %}<s>assistant:{% endif %}"
)
END_OF_TURN = "<|end|>"

CUSTOM_TASK_METRICS = ("mae",)
# A resumed run compares a hash of the examples, so they must be the same on every CPU.
TASK_SOURCE = """\
import torch
from torch import nn

import mlscale


def build_model():
    return nn.Sequential(nn.Linear(4, 8), nn.Tanh(), nn.Linear(8, 8), nn.Tanh(), nn.Linear(8, 1))


def make_split(start, stop):
    x = (torch.arange(4 * start, 4 * stop).reshape(-1, 4) ** 2 % 17 - 8) / 8
    return torch.utils.data.TensorDataset(x, x[:, :1] - 2 * x[:, 1:2])


def make_task():
    return mlscale.Task(
        model=build_model,
        train=make_split(0, 64),
        test=make_split(64, 80),
        loss=nn.functional.mse_loss,
        metrics={"mae": nn.functional.l1_loss},
        optimizer=lambda params: torch.optim.AdamW(params, lr=0.01),
    )
"""

METHODS_SOURCE = """\
from mlscale.batching import Controller
from mlscale.decentral import Algorithm


class Lookahead(Algorithm):
    def __init__(self, x, mixer):
        super().__init__(x, mixer)
        self.slow = x.clone()

    def after_step(self, lr):
        self.mixer.average(self.x, self.step, into=self.x)
        if self.step % 3 == 2:
            self.slow.lerp_(self.x, 0.5)
            self.x.copy_(self.slow)


class OuterStep(Algorithm):
    is_elementwise = True

    def __init__(self, x, mixer, codec, outer_lr=0.25):
        super().__init__(x, mixer)
        self.codec = codec
        self.outer_lr = outer_lr

    def after_step(self, lr):
        decoded, wait = self.mixer.start_encoded(self.x, self.step, self.codec)
        self.x += self.outer_lr * (wait() - decoded)


class Patient(Controller):
    measures = False

    def __init__(self):
        self.num_steps = 0

    def next_batch(self, state):
        self.num_steps += 1
        return 2 * state.batch if self.num_steps % 9 == 0 else state.batch
"""

MODULE_SOURCE = """\
import torch
from torch import nn


class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.embedding = nn.Embedding(16, 32)
        self.convolution = nn.Conv1d(32, 32, 3, padding=1)
        self.recurrent = nn.GRU(32, 32, batch_first=True)
        self.hidden = nn.Linear(32, 32)
        self.classifier = nn.Linear(32, 4)

    def forward(self, ids):
        x = self.convolution(self.embedding(ids).transpose(1, 2)).transpose(1, 2)
        return self.classifier(self.hidden(self.recurrent(x)[0][:, -1]).relu())


def build():
    return Net(), list((torch.arange(8 * 4 * 6).reshape(8, 4, 6) ** 2 // 7 % 16).unbind())
"""

# Checkpoints name the classes of a started exchange and of a controller's input.
STATEFUL_METHODS_SOURCE = """\
from mlscale.batching import Controller
from mlscale.decentral import Algorithm


class Delayed(Algorithm):
    def __init__(self, x, mixer):
        super().__init__(x, mixer)
        self.exchange = None

    def after_step(self, lr):
        if self.exchange is not None:
            self.x.lerp_(self.exchange(), 0.5)
        self.exchange = self.mixer.start(self.x.clone(), self.step)


class Doubling(Controller):
    measures = False

    def __init__(self):
        self.last_change = None

    def next_batch(self, state):
        self.last_change = self.last_change or state
        if state.samples - self.last_change.samples < 80:
            return state.batch
        self.last_change = state
        return 2 * state.batch


def choose_graph(n, epoch, dispersion):
    weight = 0.1 + 0.05 * epoch + (0 if dispersion is None else min(dispersion.cv, 0.1))
    return [(rank, (rank + 1) % n, weight) for rank in range(n)]
"""

# PEFT, Transformers and pickle store the name under which mlscale imports this file.
OWN_CLASSES_SOURCE = """\
import pickle
from pathlib import Path
from labeled_tables import make_labeled_table

import torch
from torch import nn

import mlscale


class Regressor(nn.Module):
    def __init__(self):
        super().__init__()
        self.hidden = nn.Linear(4, 8)
        self.output = nn.Linear(8, 1)

    def forward(self, x):
        return self.output(self.hidden(x).tanh())


class Examples(torch.utils.data.Dataset):
    def __init__(self, start, stop):
        self.rows = ((torch.arange(4 * start, 4 * stop).reshape(-1, 4) ** 2 % 17 - 8) / 8).tolist()

    def __len__(self):
        return len(self.rows)

    def __getitem__(self, index):
        x = torch.tensor(self.rows[index])
        return x, x[:1] - 2 * x[1:2]


def build_adapter():
    from peft import LoraConfig, get_peft_model

    torch.manual_seed(0)
    return get_peft_model(Regressor(), LoraConfig(r=2, target_modules=["hidden", "output"]))


def build_registered():
    from transformers import PreTrainedConfig, PreTrainedModel

    class RegressorConfig(PreTrainedConfig):
        model_type = "regressor"

    class RegressorModel(PreTrainedModel):
        config_class = RegressorConfig

        def __init__(self, config):
            super().__init__(config)
            self.regressor = Regressor()
            self.post_init()

        def forward(self, x):
            return self.regressor(x)

    RegressorConfig.register_for_auto_class()
    RegressorModel.register_for_auto_class()
    return RegressorModel(RegressorConfig())


def build_task(model, train):
    return mlscale.Task(model=model, train=train, test=Examples(32, 48), loss=nn.MSELoss())


def adapter_task():
    return build_task(build_adapter, Examples(0, 32))


def registered_task():
    return build_task(build_registered, Examples(0, 32))


def cached_task():
    cache = Path("examples.pkl")
    if not cache.exists():
        cache.write_bytes(pickle.dumps(Examples(0, 32)))
    return build_task(Regressor, pickle.loads(cache.read_bytes()))
"""

SCORER_SOURCE = """\
import torch
from torch import nn


class Scorer(nn.Module):
    def __init__(self):
        super().__init__()
        self.hidden = nn.Linear(32, 32)
        self.classes = nn.Parameter(torch.randn(32, 32) / 8)

    def forward(self, features):
        return self.hidden(features).relu() @ self.classes


def build():
    features = (torch.arange(16 * 4 * 32).reshape(16, 4, 32) ** 2 % 127 - 63) / 64
    return Scorer(), list(features.unbind())
"""


def write_inputs(folder: Path) -> None:
    """Write all inputs except the models: corpus, labels, segmentations, scores, task, configs."""
    lines = [" ".join(words) + ".\n" for words in itertools.product(SUBJECTS, VERBS, ENDS)]
    text = "".join(lines[number * 7 % len(lines)] for number in range(len(lines)))
    (folder / "text.txt").write_text(text * 8, encoding="utf-8")
    (folder / "texts").mkdir()
    (folder / "texts" / "all.txt").write_text(text, encoding="utf-8")
    (folder / "labels.csv").write_text(make_labeled_table({"a reader": "1", "a painter": "0"}))
    parts = [(verb, f"{verb}er", "N", f"{verb}|er") for verb in VERBS if not verb.endswith("e")]
    (folder / "parts.tsv").write_text("".join("\t".join(row) + "\n" for row in parts))
    rows = [
        f"{agent},{game},{seed},{seed * 9 + 3}"
        for agent in "ab"
        for game in ("pong", "alien")
        for seed in range(3)
    ]
    (folder / "scores.csv").write_text("agent,game,seed,score\n" + "\n".join(rows) + "\n")
    settings = {"vocab_size": 200, "batch_chars": 16_000, "num_validations": 2}
    (folder / "encoder.json").write_text(json.dumps(settings))
    (folder / "every_step.json").write_text('{"checkpoint_every_frames": 1200}')
    (folder / "rollout.json").write_text('{"rollout": {"steps": 16, "batch": 16, "epochs": 1}}')
    replay = {
        "learn": {"start_steps": 64, "batch": 8},
        "explore": {"only_steps": 64},
        "mbe": {"hidden": 16, "window": 16, "fit_from_steps": 32, "batch": 8},
    }
    (folder / "replay.json").write_text(json.dumps(replay))
    (folder / "one_process.json").write_text('{"engine": "one"}')
    (folder / "task.py").write_text(TASK_SOURCE)
    chats = [
        {"messages": [{"role": "user", "content": subject}, {"role": "assistant", "content": verb}]}
        for subject, verb in itertools.product(SUBJECTS, VERBS)
    ]
    (folder / "chats.jsonl").write_text("".join(json.dumps(chat) + "\n" for chat in chats))
    (folder / "methods.py").write_text(METHODS_SOURCE)
    (folder / "net.py").write_text(MODULE_SOURCE)
    (folder / "stateful.py").write_text(STATEFUL_METHODS_SOURCE)
    (folder / "own_classes.py").write_text(OWN_CLASSES_SOURCE)
    (folder / "scorer.py").write_text(SCORER_SOURCE)
    (folder / "chat.jinja").write_text(CHAT_TEMPLATE.replace(":{{", "={{").replace("t:", "t="))
    (folder / "outer_lr.json").write_text('{"outer_lr": 0.7}')  # mlscale's default, not the class's
    questions = [{"question": line.strip(), "answer": line.split()[2]} for line in lines[:60]]
    (folder / "questions.jsonl").write_text("".join(json.dumps(row) + "\n" for row in questions))
    exchanges = [
        {"system": "work", "question": subject, "context": f"{verb} again", "answer": verb}
        for subject, verb in itertools.product(SUBJECTS, VERBS)
    ]
    (folder / "exchanges.jsonl").write_text("".join(json.dumps(row) + "\n" for row in exchanges))
    documents = [
        f"{subject} {verb},{verb} {end} and {end},{index % 2}\n"
        for index, (subject, verb, end) in enumerate(itertools.product(SUBJECTS, VERBS, ENDS[3:4]))
    ]
    (folder / "documents.csv").write_text("sentence,document,label\n" + "".join(documents))


def write_models(folder: Path) -> None:
    """Write tiny models with deterministic weights, a GGUF template and a directory of images."""
    import torch
    import transformers
    from tokenizers import Tokenizer, decoders, models, pre_tokenizers

    sizes = {
        "vocab_size": 128,
        "hidden_size": 32,
        "intermediate_size": 64,
        "num_hidden_layers": 2,
        "num_attention_heads": 2,
        "max_position_embeddings": 64,
    }
    configs = {
        "decoder": transformers.LlamaConfig(**sizes),
        "mixtral": transformers.MixtralConfig(
            **sizes | {"num_hidden_layers": 1}, num_key_value_heads=2, num_local_experts=3
        ),
        "language-model": transformers.LlamaConfig(
            **sizes | {"hidden_size": 16, "intermediate_size": 16, "vocab_size": 48}
        ),
        "chat-model": transformers.LlamaConfig(
            **sizes | {"intermediate_size": 32, "vocab_size": 260}, tie_word_embeddings=True
        ),
    }
    for name, config in configs.items():
        torch.manual_seed(0)
        transformers.AutoModelForCausalLM.from_config(config).save_pretrained(folder / name)

    special_tokens = {"unk_token": "<unk>", "bos_token": "<s>", "eos_token": "</s>"}
    words = sorted(set(" ".join((*SUBJECTS, *VERBS, *ENDS, ".")).split()))
    vocab = {token: index for index, token in enumerate([*special_tokens.values(), *words])}
    backend = Tokenizer(models.WordLevel(vocab, unk_token="<unk>"))
    backend.pre_tokenizer = pre_tokenizers.Whitespace()
    tokenizer = transformers.PreTrainedTokenizerFast(tokenizer_object=backend, **special_tokens)
    tokenizer.save_pretrained(folder / "language-model")

    tokens = [*special_tokens.values(), *sorted(pre_tokenizers.ByteLevel.alphabet()), "er"]
    vocab = {token: index for index, token in enumerate(tokens)}
    backend = Tokenizer(models.BPE(vocab, [("e", "r")]))
    backend.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    backend.decoder = decoders.ByteLevel()
    tokenizer = transformers.PreTrainedTokenizerFast(
        tokenizer_object=backend, chat_template=CHAT_TEMPLATE, **special_tokens
    )
    tokenizer.save_pretrained(folder / "chat-model")
    write_base_models(folder, sizes)
    write_classifier(folder, sizes)
    write_module_weights(MODULE_SOURCE, "Net", folder / "net.safetensors")
    write_module_weights(SCORER_SOURCE, "Scorer", folder / "scorer.safetensors")
    write_onnx_file(folder)
    write_images(folder / "images")
    if importlib.util.find_spec("gguf"):
        from gguf_templates import make_moe, save_checkpoint, write_template

        moe = make_moe(hidden_size=32, num_hidden_layers=1, tie_word_embeddings=True).bfloat16()
        tokenizer = save_checkpoint(moe, folder / "moe")
        write_template(folder / "moe.gguf", moe.float(), tokenizer)


def write_onnx_file(folder: Path) -> None:
    """Write a two-layer MLP as mlp.onnx, and its examples as mlp.npz."""
    import numpy as np
    import onnx

    rng = np.random.default_rng(0)
    model = onnx.parser.parse_model("""
        <ir_version: 10, opset_import: ["": 21]>
        mlp (float[batch, 32] features) => (float[batch, 32] scores) {
            hidden = MatMul(features, first)
            active = Relu(hidden)
            scores = MatMul(active, second)
        }
    """)
    for name, shape in (("first", (32, 64)), ("second", (64, 32))):
        weight = rng.normal(0, 0.2, shape).astype(np.float32)
        model.graph.initializer.append(onnx.numpy_helper.from_array(weight, name))
    onnx.save(model, folder / "mlp.onnx")
    np.savez(folder / "mlp.npz", features=rng.normal(size=(64, 32)).astype(np.float32))


def write_base_models(folder: Path, sizes: dict[str, int]) -> None:
    """Write decoders that have not been trained on the token that ends their template's turns."""
    import torch
    import transformers

    tokenizer = transformers.AutoTokenizer.from_pretrained(folder / "chat-model")
    tokenizer.add_tokens([END_OF_TURN], special_tokens=True)
    tokenizer.chat_template = CHAT_TEMPLATE.replace("</s>", END_OF_TURN)
    sizes = sizes | {"hidden_size": 16, "intermediate_size": 16, "vocab_size": len(tokenizer)}
    for name, is_tied in (("base-model", True), ("untied-base-model", False)):
        torch.manual_seed(0)
        config = transformers.LlamaConfig(**sizes, tie_word_embeddings=is_tied)
        model = transformers.AutoModelForCausalLM.from_config(config)
        model.lm_head.weight.data[tokenizer.convert_tokens_to_ids(END_OF_TURN)] = 0
        model.save_pretrained(folder / name)
        tokenizer.save_pretrained(folder / name)


def write_classifier(folder: Path, sizes: dict[str, int]) -> None:
    """Write a text classifier with named labels."""
    import torch
    import transformers

    tokenizer = transformers.AutoTokenizer.from_pretrained(
        folder / "language-model", pad_token="</s>", model_max_length=64
    )
    config = transformers.BertConfig(
        **sizes | {"vocab_size": 48, "num_hidden_layers": 1},
        pad_token_id=tokenizer.pad_token_id,
        id2label={0: "painter", 1: "reader"},
        initializer_range=0.1,
    )
    torch.manual_seed(0)
    transformers.BertForSequenceClassification(config).save_pretrained(folder / "classifier")
    tokenizer.save_pretrained(folder / "classifier")


def write_module_weights(source: str, class_name: str, file: Path) -> None:
    """Write a state dict for a module that the source code defines."""
    import torch
    from safetensors.torch import save_file

    namespace: dict[str, Any] = {}
    exec(source, namespace)
    torch.manual_seed(0)
    save_file(namespace[class_name]().state_dict(), file)


def write_images(folder: Path) -> None:
    """Write two classes of images in the layout of ImageNet."""
    from imagenet_reference import make_image

    for split, count in (("train", 4), ("val", 2)):
        for index in range(count):
            directory = folder / split / f"class{index % 2}"
            directory.mkdir(parents=True, exist_ok=True)
            make_image(20 + 9 * index, 24).save(directory / f"{index}.bmp")
