"""Quality gates: thresholds on metrics, regression checks against a baseline, and their reports."""
