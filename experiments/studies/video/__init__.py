"""The cheapest frame rate and resolution of a camera at which a detector still finds its objects.

Source: Jiang et al., "Chameleon: Scalable Adaptation of Video Analytics", SIGCOMM 2018.  As there, the dearest setting is called golden,
and its objects take the place of labels.
"""
