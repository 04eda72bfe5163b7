"""Streaming of text corpora from files, directories, the Hugging Face Hub or docstrings."""
