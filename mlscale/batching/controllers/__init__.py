"""Batch size controllers."""
