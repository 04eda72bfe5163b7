"""Take the contents of a GGUF file from a 16-bit template of the same model."""
