"""The jobs on this node: connections of ranks and launchers, and their signals."""
