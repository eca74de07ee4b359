"""The HTTP frontend: the Open Inference Protocol, image files, and a page on which to try an image."""
