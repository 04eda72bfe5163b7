"""Compression operators (codecs) for CHOCO-SGD."""
