"""What a witness does while it is the leader: run the council and commit its decisions."""
