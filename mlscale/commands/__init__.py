"""Command declarations and their execution, shared by the CLI and `mlscale.run`.

Each group module declares its commands in a `GROUP_COMMANDS` tuple. Group modules import only
configuration classes, so `--help` never loads PyTorch.
"""
