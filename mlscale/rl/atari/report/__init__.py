"""The Atari HTML report: figures, tables and caveats."""
