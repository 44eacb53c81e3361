"""Apps that act on what the log says: detectors, recovery strategies, retention, backup."""

from headwater._checkout import alias_folder

if __name__ == "consumers":
    alias_folder(__name__)
