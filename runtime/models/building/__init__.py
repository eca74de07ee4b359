"""The steps from a specification to a model's folder: cut, convert, compare with the untouched
model, and measure.
"""
