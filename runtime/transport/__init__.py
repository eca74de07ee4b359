"""Messages on the wire: frames, codecs, ZeroMQ sockets, emulated links, and client sessions."""
