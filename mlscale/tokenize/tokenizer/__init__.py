"""Tokenizers of all kinds, loaded, saved and exported."""
