"""Linear layers that multiply integers, and models made of them."""
