"""`mlscale tokenize train`: train subword tokenizers with or without word-boundary markers."""
