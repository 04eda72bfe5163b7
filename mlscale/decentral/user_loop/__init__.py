"""The parts of `Gossip` and `OverlappedGossip`, which run in a custom training loop."""
