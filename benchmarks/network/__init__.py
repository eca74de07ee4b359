"""Links that the Linux kernel shapes, and a check of our model of TCP against them."""
