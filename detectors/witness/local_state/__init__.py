"""What a witness keeps on its own disk: journal, acknowledged events, commands and memory."""
