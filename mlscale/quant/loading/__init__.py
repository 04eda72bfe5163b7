"""Reading whatever a person calls a checkpoint: offline, on the CPU, running nothing it names.

A path is recognized from its bytes (`kinds`, `folders`), read by the reader of its format
(`pickled`, `shards`, `gguf`), taken out of what it was wrapped in (`unwrap`), checked (`checks`),
given an architecture (`configs`, `families`) and made a transformers model (`build`). What cannot
be read is refused in one line that says what it is and what would do instead.
"""
