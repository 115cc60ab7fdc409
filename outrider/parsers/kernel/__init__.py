"""Parsers for the messages of the kernel, its drivers and a machine's services."""
