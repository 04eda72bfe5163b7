"""`mlscale pretrain finetune`: from a trained encoder and a task to a model, and its scores."""
