"""Infrastructure shared by the studies: errors, configs, runs, statistics, engines and reports."""
