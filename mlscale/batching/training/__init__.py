"""`mlscale batch train`: train a task with an adaptive batch size."""
