"""Parsers for flight records and stack dumps."""
