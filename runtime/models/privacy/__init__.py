"""What the tensors at a cut reveal about the input."""
