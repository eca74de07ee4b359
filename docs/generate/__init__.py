"""The generator of docs/reference/, which `python -m docs.generate` writes from the code."""
