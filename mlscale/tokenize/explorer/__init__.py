"""Interactive tokenizer explorer for HTML reports, which tokenizes text in the browser."""
