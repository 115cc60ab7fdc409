"""In-memory copies of rank state: how long they are kept, and replication to a partner node."""
