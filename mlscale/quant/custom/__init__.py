"""Probe any `nn.Module` that a `--model-factory` function returns along with its batches."""
