"""Sites that serve requests under load, on poor links, and through failures."""
