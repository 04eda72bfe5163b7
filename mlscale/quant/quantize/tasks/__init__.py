"""`--task`: evaluate a model in the user's own metric, before and after quantization.

`load.load_task` returns an `EvalTask`, which sees each model only as a `TaskModel`. Both models get
the same examples, so every confidence interval is for the paired difference.
"""
