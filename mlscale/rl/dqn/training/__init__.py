"""DQN training: environments, trainer components and the training loop."""
