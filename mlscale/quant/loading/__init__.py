"""Load checkpoints in many formats on the CPU, without executing code from the file.

The format is detected from the file's contents (`file_formats`, `directories`) and read by the
matching reader
(`pickled`, `shards`, `gguf`). The state dict is then extracted (`unwrap`), validated (`checks`),
matched to an architecture (`configs`, `families`) and loaded into a Transformers model (`build`).
An unsupported file raises a one-line error that names its format and suggests an alternative.
"""
