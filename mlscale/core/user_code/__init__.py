"""Loading of the user's code and environments, and the `--trust` policy."""
