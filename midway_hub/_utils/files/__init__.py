"""Files and folders: atomic writing, hashes, deletion, backups, and the reuse of results."""
