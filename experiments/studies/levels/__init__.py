"""The study of the levels of edge intelligence: training and inference at each."""
