"""Transformers encoders, trained on packed sequences without padding."""
