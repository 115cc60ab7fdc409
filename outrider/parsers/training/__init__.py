"""Parsers for what ranks, launchers and schedulers print, and for loss histories."""
