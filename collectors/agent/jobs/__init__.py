"""The jobs on this node: connections of ranks and launchers, their owners and their signals."""
