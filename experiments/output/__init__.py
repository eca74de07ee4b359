"""Reports for the terminal and as files, and the style of their figures."""
