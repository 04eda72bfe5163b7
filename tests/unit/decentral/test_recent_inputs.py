"""The inputs from which the integrations recompute the mean model's batch norm statistics."""

import copy
import pickle

import torch
from torch import nn

from mlscale.decentral.user_loop import recent_inputs
from mlscale.decentral.user_loop.recent_inputs import MAX_CALLS, RecentInputs


class Model(nn.Module):
    def __init__(self):
        super().__init__()
        self.parts = nn.ModuleDict({"body": nn.BatchNorm1d(1), "head": nn.BatchNorm1d(1)})

    def forward(self, inputs):
        return self.parts["head"](self.parts["body"](inputs.add_(100)))


def make_recorder():
    model = Model()
    return model, RecentInputs(model, list(model.parts.values()), "cpu")


def make_batch(value):
    return torch.full((2, 1), float(value))


def list_replayed(recorder, module):
    """Return the first value of each input that a module receives during a replay."""
    values = []
    hook = module.register_forward_pre_hook(lambda _, args: values.append(args[0][0].item()))
    with hook, torch.no_grad():
        recorder.replay(len(recorder))
    return values


def test_replay_repeats_latest_training_passes_with_unmodified_inputs():
    model, recorder = make_recorder()
    for step in range(MAX_CALLS + 2):
        model(make_batch(step))
    with torch.no_grad():
        model(make_batch(-1))
    model.eval()(make_batch(-2))
    for _ in range(2):
        assert list_replayed(recorder, model) == list(range(2, MAX_CALLS + 2))
    assert len(list_replayed(recorder, model.parts["body"])) == MAX_CALLS


def test_submodules_are_recorded_unless_their_input_is_an_activation():
    model, recorder = make_recorder()
    model.parts["head"](model.parts["body"](make_batch(3)))
    assert list_replayed(recorder, model.parts["body"]) == [3]
    assert list_replayed(recorder, model.parts["head"]) == []


def test_latest_call_is_kept_beyond_memory_limit(monkeypatch):
    model, recorder = make_recorder()
    for limit, expected in ((16, [1, 2]), (1, [2])):
        monkeypatch.setattr(recent_inputs, "MAX_BYTES", limit)
        for step in range(3):
            model(make_batch(step))
        assert list_replayed(recorder, model) == expected


def test_expired_inputs_last_until_next_training_pass():
    model, recorder = make_recorder()
    model(make_batch(1))
    recorder.expire()
    assert list_replayed(recorder, model) == [1]
    model(make_batch(2))
    assert list_replayed(recorder, model) == [2]


def test_copies_are_not_recorded_and_release_leaves_no_hook():
    model, recorder = make_recorder()
    copy.deepcopy(model)(make_batch(1))
    pickle.loads(pickle.dumps(model))(make_batch(1))
    assert len(recorder) == 0
    recorder.release()
    assert b"mlscale" not in pickle.dumps(model)
