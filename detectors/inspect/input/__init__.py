"""The first stage of `inspect`: open files, folders and archives, and detect their kinds."""
