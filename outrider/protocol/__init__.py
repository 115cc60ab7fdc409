"""Formats that two of Outrider's programs share, in memory or over the network.

Programs of different releases meet here, so a changed format gets a new number.
"""
