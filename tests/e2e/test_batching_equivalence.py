"""The differential test with several ranks, `torch.compile`, and Transformers models."""

import copy
from pathlib import Path

import pytest
from matrix import nightly

pytest.importorskip("accelerate")
import torch
import transformers
from batching_cases import Case, check_case, make_cases
from runner import run_python
from torch.nn.functional import cross_entropy, mse_loss

from mlscale.batching.hf_trainer import BatchingTrainer
from mlscale.core.errors import UserError

pytestmark = pytest.mark.slow
SCRIPT = Path(__file__).with_name("batching_distributed.py")
VOCAB, LENGTH, NUM_ROWS = 16, 6, 15
CLASS_WEIGHTS = torch.linspace(0.1, 3, VOCAB)
SIZES = {"vocab_size": VOCAB, "hidden_size": 8, "num_hidden_layers": 1, "num_attention_heads": 2}


@pytest.mark.parametrize(("entry", "world_size"), [("loop", 2), nightly("loop", 3), ("trainer", 2)])
def test_distributed_batching_matches_plain_training_loop(entry: str, world_size: int) -> None:
    process = run_python(SCRIPT, entry, world_size)
    assert process.returncode == 0, process.stderr


@pytest.mark.parametrize("case", [*make_cases("trainer"), Case(wrappers=("compile",), sizes=(4,))])
def test_single_process_batching_matches_plain_training_loop(case: Case) -> None:
    check_case(case)


def make_model(name: str, **options):
    torch.manual_seed(0)
    if name.startswith("T5"):
        options |= {"d_kv": 4, "d_ff": 8, "decoder_start_token_id": 0}
    model_class = getattr(transformers, name)
    config = model_class.config_class(**SIZES, intermediate_size=8, **options)
    for key in vars(config):
        if key.endswith(("dropout", "dropout_prob", "dropout_rate", "pdrop")):
            setattr(config, key, 0.0)
    return model_class(config)


def make_rows(labels: str) -> list[dict]:
    """Return rows with different numbers of labels. The second micro-batch has none."""
    rng, rows = torch.Generator().manual_seed(1), []
    for index in range(NUM_ROWS):
        ids = torch.randint(1, VOCAB, (LENGTH,), generator=rng)
        tokens = ids.clone()
        tokens[0 if index in (2, 3) else 1 + index % LENGTH :] = -100
        targets = {
            "tokens": {"labels": tokens},
            "class": {"labels": ids[0] % 2},
            "float": {"labels": ids[0] / VOCAB},
            "span": {"start_positions": ids[0] % 8, "end_positions": ids[0] % 8},
            "pretraining": {"labels": ids.where(ids > 6, -100), "next_sentence_label": ids[0] % 2},
        }
        rows.append({"input_ids": ids, **targets[labels]})
    return rows


def make_trainer(tmp_path, model, rows, *, cls=BatchingTrainer, arguments=None, **options):
    defaults = {"num_train_epochs": 1, "save_strategy": "no", "lr_scheduler_type": "constant"}
    args = transformers.TrainingArguments(
        str(tmp_path),
        per_device_train_batch_size=2,
        optim="sgd",
        learning_rate=0.1,
        max_grad_norm=0,
        logging_steps=1,
        train_sampling_strategy="sequential",
        use_cpu=True,
        disable_tqdm=True,
        **defaults | (arguments or {}),
    )
    return cls(model, args, train_dataset=rows, controller="fixed", first_batch=8, **options)


def assert_matches_plain_loop(
    tmp_path, model, rows, *, loss_fn=None, dataset=None, **options
) -> BatchingTrainer:
    """Compare the weights and logged losses with a plain loop on batches of 8 and 7 rows."""
    reference, losses = copy.deepcopy(model), []
    optimizer = torch.optim.SGD(reference.parameters(), lr=0.1)
    for start in (0, 8):
        batch = transformers.default_data_collator(rows[start : start + 8])
        outputs = reference(**batch)
        loss = outputs.loss if loss_fn is None else loss_fn(outputs, batch["labels"])
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        losses.append(loss.item())
    trainer = make_trainer(tmp_path, model, dataset or rows, **options)
    trainer.train()
    torch.testing.assert_close(model.state_dict(), reference.state_dict())
    logged = [entry["loss"] for entry in trainer.state.log_history if "loss" in entry]
    assert logged == pytest.approx(losses, rel=1e-5)
    return trainer


@pytest.mark.parametrize(
    ("name", "labels", "options"),
    [
        ("LlamaForCausalLM", "tokens", {"tie_word_embeddings": True}),
        ("GPT2LMHeadModel", "tokens", {}),
        ("BertForMaskedLM", "tokens", {}),
        ("T5ForConditionalGeneration", "tokens", {}),
        ("BertForTokenClassification", "tokens", {"num_labels": VOCAB}),
        ("BertForSequenceClassification", "class", {}),
        ("LlamaForSequenceClassification", "class", {"pad_token_id": 0}),
        ("BertForSequenceClassification", "float", {"num_labels": 1}),
        ("BertForQuestionAnswering", "span", {}),
    ],
)
def test_batching_trainer_matches_plain_training_loop(
    tmp_path: Path, name: str, labels: str, options: dict
) -> None:
    assert_matches_plain_loop(tmp_path, make_model(name, **options), make_rows(labels))


def causal_loss(outputs, labels, **options) -> torch.Tensor:
    return cross_entropy(outputs.logits[:, :-1].flatten(0, 1), labels[:, 1:].flatten(), **options)


def weighted_loss(outputs, labels, num_items_in_batch=None) -> torch.Tensor:
    return causal_loss(outputs, labels, weight=CLASS_WEIGHTS)


def summed_loss(outputs, labels, num_items_in_batch) -> torch.Tensor:
    return causal_loss(outputs, labels, reduction="sum") / num_items_in_batch


def per_sequence_loss(outputs, labels, num_items_in_batch=None) -> torch.Tensor:
    return outputs.logits.square().sum(dim=(1, 2)).mean()


def masked_loss(outputs, labels, num_items_in_batch=None) -> torch.Tensor:
    mask = labels > 3
    return (outputs.logits[..., 0].exp() * mask).sum() / mask.sum()


def selected_loss(outputs, labels, num_items_in_batch=None) -> torch.Tensor:
    return mse_loss(outputs.logits[labels > 3][:, 0], labels[labels > 3] / VOCAB)


@pytest.mark.parametrize("loss_fn", [per_sequence_loss, masked_loss, selected_loss])
def test_batching_trainer_detects_denominator_of_custom_mean_loss(tmp_path: Path, loss_fn) -> None:
    rows, model = make_rows("tokens"), make_model("LlamaForCausalLM")
    assert_matches_plain_loop(tmp_path, model, rows, compute_loss_func=loss_fn, loss_fn=loss_fn)


def test_batching_trainer_rejects_summed_loss(tmp_path: Path) -> None:
    trainer = make_trainer(
        tmp_path,
        make_model("LlamaForCausalLM"),
        make_rows("tokens"),
        compute_loss_func=lambda outputs, labels, **_: causal_loss(
            outputs, labels, reduction="sum"
        ),
    )
    with pytest.raises(UserError, match="is a sum"):
        trainer.train()


class WeightedTrainer(BatchingTrainer):
    def compute_loss(self, model, inputs, return_outputs=False, num_items_in_batch=None):
        labels = inputs.pop("labels")
        return weighted_loss(model(**inputs), labels)


@pytest.mark.parametrize("name", ["LlamaForCausalLM", "GPT2LMHeadModel"])
@pytest.mark.parametrize(
    "options",
    [
        {"compute_loss_func": summed_loss},
        {"compute_loss_func": weighted_loss, "loss_fn": weighted_loss},
        {"cls": WeightedTrainer, "loss_fn": weighted_loss},
        {
            "arguments": {"label_smoothing_factor": 0.2},
            "loss_fn": lambda outputs, labels: causal_loss(outputs, labels, label_smoothing=0.2),
        },
    ],
)
def test_batching_trainer_weights_micro_batches_of_custom_loss(
    tmp_path: Path, name: str, options: dict
) -> None:
    assert_matches_plain_loop(tmp_path, make_model(name), make_rows("tokens"), **options)


def test_batching_trainer_supports_lora(tmp_path: Path) -> None:
    peft = pytest.importorskip("peft")
    config = peft.LoraConfig(task_type="CAUSAL_LM", r=2, init_lora_weights=False)
    model = peft.get_peft_model(make_model("LlamaForCausalLM"), config)
    assert_matches_plain_loop(tmp_path, model, make_rows("tokens"), compute_loss_func=summed_loss)


class Stream(torch.utils.data.IterableDataset):
    def __iter__(self):
        return iter(make_rows("tokens"))


def test_batching_trainer_resumes_with_streaming_dataset(tmp_path: Path) -> None:
    arguments = {"max_steps": 8, "save_strategy": "steps", "save_steps": 3}
    model, resumed = make_model("LlamaForCausalLM"), make_model("LlamaForCausalLM")
    assert_matches_plain_loop(
        tmp_path, model, make_rows("tokens"), dataset=Stream(), arguments=arguments
    )
    trainer = make_trainer(tmp_path, resumed, Stream(), arguments=arguments)
    trainer.train(resume_from_checkpoint=str(tmp_path / "checkpoint-4"))
    assert [record["step"] for record in trainer.decisions] == [2]
    torch.testing.assert_close(resumed.state_dict(), model.state_dict())


def test_batching_trainer_trains_twice_without_mutating_arguments(tmp_path: Path) -> None:
    trainer, events = (
        make_trainer(tmp_path, make_model("LlamaForCausalLM"), make_rows("tokens")),
        [],
    )
    args, before = trainer.args, trainer.args.to_dict()

    class Spy(transformers.TrainerCallback):
        def on_step_begin(self, _args, state, _control, **_):
            events.append((state.global_step, args.gradient_accumulation_steps))

    trainer.add_callback(Spy())
    assert [trainer.train().global_step for _ in range(2)] == [8, 8]
    assert events == [(0, 1), (4, 1)] * 2
    assert [record["step"] for record in trainer.decisions] == [1, 2]
    assert trainer.args is args
    assert args.to_dict() == before


def test_batching_trainer_rejects_loss_terms_with_different_denominators(tmp_path: Path) -> None:
    trainer = make_trainer(tmp_path, make_model("BertForPreTraining"), make_rows("pretraining"))
    with pytest.raises(UserError, match="different numbers of labels"):
        trainer.train()
    assert trainer.args.gradient_accumulation_steps == 1
