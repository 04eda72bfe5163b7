"""Elastic DiLoCo: replicas leave and join a running training, without a shared disk."""
