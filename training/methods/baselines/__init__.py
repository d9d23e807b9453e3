"""The methods that Midway is compared with, one per file."""
