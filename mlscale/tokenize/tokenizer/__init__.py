"""Loading, saving and exporting of built-in and third-party tokenizers."""
