"""`Interlock`, the pipeline for custom training loops, and its parts."""
