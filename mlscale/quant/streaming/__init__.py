"""Run models that do not fit in memory, by reading each weight from disk when it is used."""
