"""Communication topologies, represented as periodic sequences of sparse mixing matrices."""
