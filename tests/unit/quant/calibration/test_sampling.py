"""Tokens sampled from a causal language model follow its distribution."""

import pytest
import torch
from transformers import LlamaConfig, LlamaForCausalLM

from mlscale.quant.calibration.sampling import is_causal_lm, sample_sequences


@pytest.fixture
def model():
    torch.manual_seed(0)
    config = LlamaConfig(
        vocab_size=200,
        hidden_size=16,
        intermediate_size=16,
        num_hidden_layers=1,
        num_attention_heads=2,
        initializer_range=0.4,
    )
    return LlamaForCausalLM(config).eval()


@torch.no_grad()
def test_sample_sequences_loss_equals_entropy(model):
    """Greedy, top-k or uniform sampling would each change the loss of the samples."""
    model.generation_config.do_sample, model.generation_config.top_p = True, 0.5
    ids = torch.stack(sample_sequences(model, 40, 64, seed=0).ids)
    assert ids.shape == (40, 64)
    assert (ids[:, 0] == model.config.bos_token_id).all()
    predictions = torch.distributions.Categorical(logits=model(ids).logits[:, :-1])
    loss = -predictions.log_prob(ids[:, 1:]).mean()
    assert loss.item() == pytest.approx(predictions.entropy().mean().item(), abs=0.1)
    assert model.generation_config.top_p == 0.5


def test_sample_sequences_depends_only_on_seed(model):
    state = torch.get_rng_state()
    hashes = [sample_sequences(model, 2, 8, seed=seed).source.sha256 for seed in (0, 0, 1)]
    assert hashes[0] == hashes[1] != hashes[2]
    assert torch.equal(state, torch.get_rng_state())
    assert is_causal_lm(model)
    assert not is_causal_lm(model.model)
