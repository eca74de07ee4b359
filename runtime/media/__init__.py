"""Images and videos: reading their files, and decoding them to the input of a model."""
