"""The Atari agent interface, the agent registry, built-in agents and policy file loaders."""
