"""Pretend that GPUs exist, to test the choice of devices. `strict_device` also computes on them."""

import torch


def mock_gpus(monkeypatch, count):
    """Make torch report `count` CUDA devices, none of which is known to lack kernels."""
    monkeypatch.setattr(torch.cuda, "is_available", lambda: count > 0)
    monkeypatch.setattr(torch.cuda, "device_count", lambda: count)
    # If CUDA is available, torch 2.10 calls a function that its CPU builds do not have.
    monkeypatch.setattr(torch.cuda, "get_arch_list", list)
