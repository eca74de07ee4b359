"""Files on disk: atomic writes, locks, standard folders, and files from newer versions."""
