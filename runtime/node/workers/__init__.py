"""What performs a node's slow instructions: its worker process (start with supervisor.py), and the thread that loads releases."""
