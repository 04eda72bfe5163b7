"""`mlscale walk`: quadruped locomotion with PPO on many parallel environments."""
