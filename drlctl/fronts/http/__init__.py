"""The HTTP front: the Open Inference Protocol, picture files, and a page on which to try a picture."""
