"""Rules about jobs: exits, hangs, pace, loss and resumes."""
