"""The client of a device: it prepares the inputs of applications, sends them, and reads the
responses.
"""
