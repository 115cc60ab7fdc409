"""`outrider drill`: a real training job, a real fault and a real recovery, measured."""
