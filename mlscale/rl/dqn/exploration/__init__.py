"""Exploration strategies: uniform random, model-based exploration (MBE) and RND."""
