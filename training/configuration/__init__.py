"""Typed settings, YAML parsing and dotted overrides, shared by all training packages."""
