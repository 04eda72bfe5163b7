"""Devices, memory and CPU limits, and checks that a run fits within them."""
