"""Reading configuration: typed settings from TOML and JSON, and functions that a setting names."""
