"""`outrider check-nodes`: active tests of idle nodes, and the search for the bad ones."""
