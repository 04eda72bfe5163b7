import pytest


@pytest.fixture(autouse=True)
def _small_models(small: None) -> None:
    """Fine-tune models of a moment in all tests here."""
