"""Resumable sweeps over settings and seeds, with learning rate tuning and baselines."""
