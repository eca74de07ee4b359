"""Specifications of models: the zoo, names of variants, a user's options and settings, and the hash
of the data.
"""
