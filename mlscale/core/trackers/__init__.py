"""Experiment trackers: TensorBoard, Weights & Biases and MLflow."""

from mlscale.core.trackers.tracking import check_trackers, track_run

__all__ = ["check_trackers", "track_run"]
