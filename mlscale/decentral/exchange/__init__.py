"""Communication between replicas: simulated in one process, or over torch.distributed."""
