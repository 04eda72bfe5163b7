"""What models are run on: texts, images and sounds, as the tensors that they take."""
