"""Quantization metrics for activations, weights and model outputs."""
