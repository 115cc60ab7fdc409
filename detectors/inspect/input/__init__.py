"""The first stage of `inspect`: open files, folders and archives, and tell their kinds."""
