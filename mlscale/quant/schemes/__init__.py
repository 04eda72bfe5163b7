"""Ways to compute a linear layer with fewer bits, by fake quantization."""
