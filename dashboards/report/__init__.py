"""`outrider report`: summarize a period of the site, in the terminal or as an HTML document."""
