"""Normalized Atari scores, their aggregates and bootstrap confidence intervals."""
