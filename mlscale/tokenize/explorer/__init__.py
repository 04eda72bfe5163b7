"""Type a word and see it cut: tokenizers packed into a page, and the script that runs them."""
