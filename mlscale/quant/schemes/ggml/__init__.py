"""Encoders for the quantized tensor types of GGML, which GGUF files and llama.cpp use."""
