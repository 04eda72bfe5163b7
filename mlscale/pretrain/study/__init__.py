"""`mlscale pretrain study`: a grid over tokenizers, word-boundary methods, sizes and seeds."""
