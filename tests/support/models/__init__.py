"""Small models and data sets."""
