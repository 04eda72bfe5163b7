"""Shared training utilities: the checkpointing loop, optimizer state and LR schedules."""
