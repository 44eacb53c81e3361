"""Consumer groups: membership, and the sources that nodes consume in groups."""
