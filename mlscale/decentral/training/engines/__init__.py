"""Training engines: a single-process simulation, local processes, or torchrun."""
