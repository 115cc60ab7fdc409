"""The `outrider` command, and those of its commands that belong to no service."""
