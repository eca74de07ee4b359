"""Generated sites in virtual time: drlctl beside the best fixed placement."""
