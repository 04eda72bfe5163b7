import pytest


@pytest.fixture(autouse=True)
def _use_tiny_models(small: None) -> None:
    """Use tiny models in all fine-tuning tests."""
