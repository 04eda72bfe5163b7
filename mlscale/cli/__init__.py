"""The command-line interface: flags, help, terminal output and exit codes."""
