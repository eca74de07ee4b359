"""Privacy measures: how much of an input can be recovered from the tensors at a cut."""
