"""`outrider explain` and the runbooks, generated from the catalogue."""
