"""Parsers of logs, dumps and Prometheus scrapes: pure functions from text to records and signals.

Used by the collectors and by `outrider inspect`.
"""
