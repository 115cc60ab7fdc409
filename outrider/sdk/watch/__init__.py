"""What a rank finds out about itself and reports: progress, figures, stacks and failures."""
