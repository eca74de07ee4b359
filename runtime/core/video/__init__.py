"""Video codecs on the request path: the state with which frames travel as packets."""
