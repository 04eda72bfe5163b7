"""The probe's passes over a model: what its matrices are fed, and what rounding does to them."""
