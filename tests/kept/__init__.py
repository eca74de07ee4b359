"""Messages and files of each version of drlctl, in a folder with its number.

`make kept` writes those of the present version.
"""
