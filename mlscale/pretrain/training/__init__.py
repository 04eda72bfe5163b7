"""`mlscale pretrain run`: masked language model pretraining on one or several processes."""
