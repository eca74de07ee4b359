"""The steps from a specification to a model's folder.

The model is cut, converted, compared with the untouched model, and measured.
"""
