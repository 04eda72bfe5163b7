"""Model families whose config can be inferred from tensor names and shapes, one per module."""
