"""The training of the pretrained policy, in random scenarios."""
