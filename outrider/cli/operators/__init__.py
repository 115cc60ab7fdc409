"""The operators' commands: they start a site, check a node, and talk to the witnesses."""
