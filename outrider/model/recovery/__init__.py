"""Decisions on a restart that the site's job controller and the launchers have in common."""
