"""From scores to normalized ones, aggregates and their intervals."""
