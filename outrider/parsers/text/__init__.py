"""Preprocessing for all logs: line prefixes, wrappers, quoted messages and fast line search."""
