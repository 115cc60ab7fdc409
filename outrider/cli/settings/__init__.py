"""The command `outrider config`: writes, checks and shows the settings of a site."""
