"""Q-learning: networks, TD targets, losses and the optimizer."""
