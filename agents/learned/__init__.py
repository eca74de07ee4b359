"""A trained policy as data and in use: bundles, their signatures, and the network in numpy.

Needs no torch.
"""
