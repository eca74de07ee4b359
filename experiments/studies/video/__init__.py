"""The cheapest frame rate and resolution of a camera at which a detector still finds its objects.

Source: Jiang et al., "Chameleon: Scalable Adaptation of Video Analytics", SIGCOMM 2018. As in that
paper, the most expensive setting is called golden, and the objects that it finds serve as labels.
"""
