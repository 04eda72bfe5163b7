"""The memory that a command needs, and whether its model is loaded or streamed."""
