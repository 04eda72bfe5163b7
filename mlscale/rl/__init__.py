"""Reinforcement learning studies: Atari, DQN, legged locomotion and quality-diversity."""
