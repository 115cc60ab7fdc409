"""Rules about jobs: exits, hangs, step time, loss and resumes."""
