"""`outrider report`: a period of the site, in the terminal and as a page."""
