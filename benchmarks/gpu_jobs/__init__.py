"""The inputs and the programs that gpu.py times."""
