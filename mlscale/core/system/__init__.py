"""The process and its machine: files, signals, versions and the launch environment."""
