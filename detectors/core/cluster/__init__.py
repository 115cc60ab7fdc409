"""What both sides know of nodes and jobs, as signals report it."""
