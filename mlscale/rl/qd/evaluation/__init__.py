"""Evaluation of batches of solutions, in the main process or on persistent workers."""
