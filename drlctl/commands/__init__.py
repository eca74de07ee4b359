"""The commands: each reads the command line, calls the library and prints the result."""
