"""Values that are read from the device in groups."""

import weakref

import torch

from mlscale.core.training.deferred import DeferredValues


def test_deferred_values_keep_order_but_no_cpu_tensor():
    values = DeferredValues()
    references = []
    for step in range(3):
        tensor = torch.tensor([step, 2 * step])
        references.append(weakref.ref(tensor))
        values.append(tensor)
    del tensor
    assert [reference() for reference in references] == [None] * 3
    assert len(values) == 3
    assert values.tolist() == [[0, 0], [1, 2], [2, 4]]


def test_deferred_values_do_not_read_each_step_on_other_devices():
    values = DeferredValues()
    values.append(torch.zeros((), device="meta"))  # reading it would raise an error
    assert len(values) == 1


def test_deferred_values_pop_only_what_is_read_unless_they_may_wait():
    values = DeferredValues(max_pending=None)
    values.append(torch.tensor(1.0))
    for _ in range(60):
        values.append(torch.zeros((), device="meta"))
    assert values.pop_all(wait=False) == [1.0]
    assert len(values) == 60
