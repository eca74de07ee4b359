"""The study of inference techniques: each off and on, on the same requests."""
