"""Device-to-host copies, and the handling of streams, graph captures and pinned memory."""
