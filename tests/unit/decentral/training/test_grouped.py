"""The parts of a simulation on a GPU, run on the CPU and compared with separate replicas."""

import copy
from dataclasses import replace
from functools import partial

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn import functional as F

from mlscale.decentral.training import stacked
from mlscale.decentral.training.config import TrainConfig
from mlscale.decentral.training.grouped import can_group
from mlscale.decentral.training.optimizer import FlatOptimizer, ReplicaOptimizer, make_optimizer
from mlscale.decentral.training.setup import build_training_setup
from mlscale.decentral.training.stacked import GroupedGradients, StackedReplicas
from mlscale.supervised.tasks import image_models
from mlscale.supervised.tasks.image_examples import RandomCropAndFlip
from mlscale.supervised.tasks.images import NETWORKS
from mlscale.supervised.tasks.loader import BatchLoader
from mlscale.supervised.tasks.text_models import ByteLSTM

NUM_REPLICAS = 3


def make_bottleneck_network():
    stem = image_models.ConvBatchNorm(2, 4, 7, stride=2), nn.MaxPool2d(3, stride=2, padding=1)
    blocks = image_models.Bottleneck(4, 2, 2), image_models.Bottleneck(8, 2, 1)
    return nn.Sequential(*stem, *blocks, nn.Flatten(), nn.Linear(8, 5))


@pytest.mark.parametrize(
    "build",
    [
        partial(image_models.make_mlp, 128, 7, 5),
        partial(image_models.make_cnn, 2, 8, 5),
        partial(image_models.make_cifar_resnet, 1, 2, 5),
        make_bottleneck_network,
    ],
)
def test_grouped_gradients_match_separate_models(build, monkeypatch):
    torch.manual_seed(0)
    model = build().double()
    assert can_group(model)
    models = [copy.deepcopy(model) for _ in range(NUM_REPLICAS)]
    stack = StackedReplicas(model, NUM_REPLICAS, F.cross_entropy)
    stack.x.detach().add_(0.1 * torch.randn_like(stack.x))
    x_NB = torch.randn(NUM_REPLICAS, 4, 2, 8, 8, dtype=torch.float64)
    y_NB = torch.randint(5, (NUM_REPLICAS, 4))
    monkeypatch.setattr(stacked, "MAX_GPU_CHUNK_INPUTS", 2 * x_NB[0].numel())
    losses_N = GroupedGradients(stack, x_NB, y_NB)(x_NB, y_NB)
    for index, reference in enumerate(models):
        nn.utils.vector_to_parameters(stack.x[index].detach(), reference.parameters())
        loss = F.cross_entropy(reference(x_NB[index]), y_NB[index])
        gradients = torch.autograd.grad(loss, list(reference.parameters()))
        torch.testing.assert_close(losses_N[index], loss.detach())
        torch.testing.assert_close(stack.g[index], nn.utils.parameters_to_vector(gradients))
        buffers = {name: value_N[index] for name, value_N in stack.buffers().items()}
        torch.testing.assert_close(buffers, dict(reference.named_buffers()))


def test_can_group_accepts_the_image_models_only():
    with torch.device("meta"):
        assert all(can_group(build()) for build in NETWORKS.values())
        assert can_group(image_models.make_resnet50(10))
        assert not can_group(ByteLSTM())


@pytest.mark.parametrize("name", ["sgd", "adamw"])
def test_flat_optimizer_shares_checkpoints_with_the_optimizer_of_each_parameter(name):
    config = TrainConfig(optimizer=name, weight_decay=0.1)
    model = image_models.make_mlp(4, 3, 2)
    first, second = (StackedReplicas(model, NUM_REPLICAS, F.cross_entropy) for _ in range(2))
    flat = FlatOptimizer(config, model, first.x, first.g)
    optimizer = make_optimizer(config, second.parameters, model)
    separate = ReplicaOptimizer(second.parameters, optimizer, model, "float32")
    for _ in range(3):
        second.g.copy_(first.g.normal_())
        flat.step(0.1)
        separate.step(0.1)
        torch.testing.assert_close(first.x, second.x)
        torch.testing.assert_close(flat.collect_state(), separate.collect_state())
        flat = FlatOptimizer(config, model, first.x, first.g)
        flat.load_state(separate.collect_state())


def test_simulated_replicas_get_the_augmented_batches_of_their_processes():
    setup = build_training_setup(TrainConfig(max_train_samples=24, gpus=NUM_REPLICAS, batch_size=4))
    augment = RandomCropAndFlip(2)
    setup = replace(setup, task=replace(setup.task, augment=augment))
    ranks = range(NUM_REPLICAS)
    rngs = [torch.Generator().manual_seed(rank) for rank in ranks]
    steps = list(setup.load_batches(BatchLoader(setup.task), ranks, 0, rngs))
    for rank in ranks:
        rng = torch.Generator().manual_seed(rank)
        for batches, request in zip(steps, setup.iter_batch_requests(rank), strict=True):
            x_B, y_B = setup.task.train.take(np.asarray(request.indices))
            assert torch.equal(batches[rank].inputs, augment(x_B, rng))
            assert torch.equal(batches[rank].targets, y_B)
