"""Calibration data: text, images and audio, converted to model inputs."""
