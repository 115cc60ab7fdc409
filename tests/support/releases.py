"""Find the last release in the changelog."""

import re


def last_release(changelog):
    """Return version and commit of the newest release before the code that has this changelog.

    A commit cannot name itself. So the first section may lack its commit, and no other.
    """
    first, *sections = re.split(r"^## ", changelog, flags=re.MULTILINE)[1:]
    for section in (first, *sections):
        version = section.split()[0]
        if found := re.search(r"^This release is commit ([0-9a-f]+)\.", section, re.MULTILINE):
            return version, found[1]
        if section is not first:
            break
    raise ValueError(
        f"CHANGELOG.md: begin the section {version} with: This release is commit HASH."
    )
