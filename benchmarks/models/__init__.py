"""Models: their exactness, compression and early exits, and the libraries that run them."""
