"""The resources that jobs request from a Ray cluster."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any, NamedTuple

from mlscale.core.errors import UserError

_RESOURCE_UNITS = 10_000
"""Ray counts fractional resources in units of 0.0001."""


class Resources(NamedTuple):
    """The CPUs and GPUs that a node has, or that a job reserves."""

    num_cpus: float
    num_gpus: float


def list_node_resources(ray: Any) -> list[Resources]:
    """Return the total resources of each live node of the connected cluster."""
    return [
        Resources(node["Resources"].get("CPU", 0), node["Resources"].get("GPU", 0))
        for node in ray.nodes()
        if node["Alive"]
    ]


def plan_job_resources(
    nodes: Sequence[Resources],
    *,
    num_threads: int,
    num_processes: int,
    num_gpus: int,
    num_workers: int | None,
) -> Resources:
    """Return the resources that each job reserves.

    Args:
        nodes: The cluster's nodes.
        num_threads: Number of CPUs that a job needs.
        num_processes: Number of processes in a job. Each gets its own CPUs if a node has enough.
        num_gpus: Number of GPUs that a job uses.
        num_workers: Requested number of concurrent jobs. If it exceeds the number of GPUs, each job
            reserves a fraction of a GPU.

    Raises:
        UserError: No node is large enough for a job.
    """
    if not num_gpus and not any(node.num_cpus for node in nodes):
        return Resources(num_threads, 0)  # The autoscaler has yet to add the first worker node.
    usable = [node for node in nodes if node.num_cpus >= num_threads and node.num_gpus >= num_gpus]
    if not usable:
        largest = max(nodes, key=lambda node: (node.num_gpus if num_gpus else 0, node.num_cpus))
        raise UserError(
            f"each job needs {num_threads} CPU(s) and {num_gpus} GPU(s) on one node, but the Ray "
            f"cluster's largest node has {largest.num_cpus:g} and {largest.num_gpus:g}",
            "add a larger node; `ray status` lists the cluster's resources",
        )
    num_cpus = min(num_threads * num_processes, int(max(node.num_cpus for node in usable)))
    if num_gpus != 1 or num_workers is None:
        return Resources(num_cpus, num_gpus)
    jobs_per_gpu = math.ceil(num_workers / sum(node.num_gpus for node in usable))
    return Resources(num_cpus, _RESOURCE_UNITS // jobs_per_gpu / _RESOURCE_UNITS)
