"""`mlscale walk study`: number of environments vs. rollout length at a fixed PPO batch size."""
