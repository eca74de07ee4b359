"""A site's controller and members, without sockets."""
