"""Bulk encoding of text to token IDs, which tokenizes each distinct word only once."""
