"""numba files the compiled loop under this module. Any edit here causes a recompilation."""
