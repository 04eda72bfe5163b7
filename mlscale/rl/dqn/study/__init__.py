"""`mlscale rl study`: compares DQN exploration strategies over seeds."""
