"""Transfer learning: the frozen layers of a trained model, which are called its base."""
