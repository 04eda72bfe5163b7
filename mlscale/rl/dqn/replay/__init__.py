"""Replay buffers, n-step returns, prioritized sampling and image augmentation."""
