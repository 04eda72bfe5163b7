"""`mlscale tokenize compare`: train and compare tokenizers with and without boundary markers."""
