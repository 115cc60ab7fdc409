"""A site's long history: how jobs spent their time, what nodes reported, and reports on both."""
