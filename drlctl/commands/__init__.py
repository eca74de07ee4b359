"""The commands: each module reads the command line, calls one function of the library and prints
the result.
"""
