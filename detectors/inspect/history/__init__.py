"""A site's past: the incidents in weeks of series, and the jobs that they hit."""
