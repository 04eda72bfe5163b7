"""Readers for gold morphological segmentation datasets in their published formats."""
