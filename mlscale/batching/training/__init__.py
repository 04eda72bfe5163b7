"""`mlscale batch train`: train a built-in task with an adaptive batch size."""
