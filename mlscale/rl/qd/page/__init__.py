"""Interactive archive heatmap for the HTML report; clicking a cell shows its elite."""
