"""The grid of tokenizers, ways of giving word boundaries, sizes and seeds."""
