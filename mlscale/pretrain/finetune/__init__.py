"""`mlscale pretrain finetune`: fine-tune a pretrained encoder on a task and evaluate it."""
