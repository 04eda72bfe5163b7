"""Quantized linear layers with integer kernels, and saving and loading of quantized models."""
