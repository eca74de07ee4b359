"""A busy site beside HAProxy and a script, with the same requests, processors and links."""
