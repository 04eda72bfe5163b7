"""Loaders for the image and text datasets that several studies use, with their provenance.

Loaders try a user-supplied directory first, then an installed package, then the Hugging Face Hub.
The returned `Source` records which one was used.
"""
