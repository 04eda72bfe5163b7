"""What is measured of activations, weights and whole models: pure functions and small sums."""
