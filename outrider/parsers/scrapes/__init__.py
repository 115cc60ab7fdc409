"""Parsers for the Prometheus text format, and for the series of common exporters."""
