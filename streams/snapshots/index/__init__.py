"""The compactor's side of `index`: its cache, pages and repair."""
