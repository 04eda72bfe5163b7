"""Loaders of fine-tuning datasets from files, packages and the Hugging Face Hub."""
