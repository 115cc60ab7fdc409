"""The site as a graph of dependencies, from configuration or discovered from the fabric."""
