"""Identify and build the image classifiers of torchvision and timm from their state dicts."""
