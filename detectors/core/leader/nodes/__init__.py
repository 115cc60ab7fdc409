"""The node controller, and the table of node states that everything else reads."""
