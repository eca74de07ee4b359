"""Specifications of models: the zoo, names of variants, a user's options, and the keys of builds."""
