"""Stream apps over the log: the compactor (`snapshots`), `rebuild`, and metrics (`insights`)."""

from headwater._checkout import alias_folder

if __name__ == "streams":
    alias_folder(__name__)
