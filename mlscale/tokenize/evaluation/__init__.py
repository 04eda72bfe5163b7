"""Intrinsic tokenizer metrics. They are diagnostics and do not predict model quality."""
