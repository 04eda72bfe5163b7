"""Emitters, which generate new solutions from an archive: MAP-Elites, CMA-ME and random search."""
