"""The generator of the reference pages: `python -m docs.generate` writes docs/reference/ from the
code.
"""
