"""Probe and monitor a model that is in memory, such as one that is being trained."""
