"""The text of a training run: passages, their order, masked words and steps."""
