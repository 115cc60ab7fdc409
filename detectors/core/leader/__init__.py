"""The side of the leader: from votes to incidents, and from the two controllers to orders."""
