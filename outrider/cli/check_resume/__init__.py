"""`outrider check-resume`: compare a killed and resumed training with an undisturbed one."""
