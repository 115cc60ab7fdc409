"""What a witness shows: recent state, coverage, metrics, alerts and the site's health."""
