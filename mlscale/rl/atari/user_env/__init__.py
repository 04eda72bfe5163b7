"""Measure true game scores below the wrappers of a user's own Gymnasium environment."""
