"""Messages on the wire: frames, codecs, ZeroMQ sockets, emulated links, and the session of a
client.
"""
