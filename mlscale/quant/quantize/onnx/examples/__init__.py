"""The usage examples, one of which is copied into an export as `usage.py`."""
