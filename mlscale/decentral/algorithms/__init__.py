"""Decentralized optimization algorithms, built on a common `Algorithm` interface."""
