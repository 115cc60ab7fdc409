"""Deprecated: use `collectors.runtime.files`."""

from collectors.runtime.files import BYTES_MAX, list_folder, read_int, read_text

__all__ = ["BYTES_MAX", "list_folder", "read_int", "read_text"]
