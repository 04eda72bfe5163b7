"""Fake-quantization schemes for linear layers."""
