"""Building blocks for the self-contained `report.html` of a run."""
