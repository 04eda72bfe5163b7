"""Read score tables and training logs in many formats as per-agent runs."""
