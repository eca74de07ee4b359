"""The generator of docs/reference/ and of the tables of results: `python -m docs.generate`."""
