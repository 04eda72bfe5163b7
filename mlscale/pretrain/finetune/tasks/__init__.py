"""Labeled texts, wherever they are from."""
