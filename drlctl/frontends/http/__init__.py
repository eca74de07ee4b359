"""The HTTP frontend: the Open Inference Protocol, image files, and a page to try an image."""
