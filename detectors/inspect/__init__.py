"""`outrider inspect`: diagnose logs, dumps, scrapes and traces; one finding per incident."""
