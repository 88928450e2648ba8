"""The checks of what was new in the release ef68cc7."""
