import pytest


@pytest.fixture(autouse=True)
def _use_tiny_models(tiny_model_scale: None) -> None:
    """Use tiny models in all fine-tuning tests."""
