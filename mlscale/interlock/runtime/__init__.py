"""Pipeline execution, independent of configs and tasks. The commands and `Interlock` share it."""
