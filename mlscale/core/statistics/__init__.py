"""Confidence intervals and comparisons over seeds, runs and games."""
