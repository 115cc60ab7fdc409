"""What needs no other part of Outrider: operating system, errors, units, text, host lists."""
