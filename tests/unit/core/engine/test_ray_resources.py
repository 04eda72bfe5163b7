"""The resources that jobs request, given a cluster's nodes."""

import pytest

from mlscale.core.engine.ray_resources import Resources, plan_job_resources
from mlscale.core.errors import UserError

HEAD, GPU_NODE = Resources(16, 0), Resources(4, 2)


def plan(nodes, **changes):
    request = {"num_threads": 1, "num_processes": 1, "num_gpus": 1, "num_workers": None}
    return plan_job_resources(nodes, **request | changes)


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        ({}, (1, 1)),
        ({"num_workers": 2}, (1, 1)),
        ({"num_workers": 3}, (1, 0.5)),
        ({"num_workers": 6}, (1, 0.3333)),
        ({"num_processes": 8, "num_gpus": 2, "num_workers": 4}, (4, 2)),
        ({"num_processes": 8, "num_gpus": 0}, (8, 0)),
    ],
)
def test_plan_job_resources(changes, expected):
    assert plan([HEAD, GPU_NODE], **changes) == expected


@pytest.mark.parametrize("changes", [{"num_gpus": 3}, {"num_threads": 8}])
def test_plan_job_resources_rejects_job_that_fits_no_node(changes):
    with pytest.raises(UserError, match="largest node has 4 and 2"):
        plan([HEAD, GPU_NODE, GPU_NODE], **changes)


def test_plan_job_resources_waits_for_autoscaler_without_worker_nodes():
    assert plan([Resources(0, 0)], num_gpus=0) == (1, 0)
