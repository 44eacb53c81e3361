"""A defect as a change of one module's source."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass


@dataclass(frozen=True, slots=True, kw_only=True)
class Mutation:
    """Replaces text in one module as it is imported. ``seeds``: within how many it is found."""

    name: str
    module: str
    replace: Mapping[str, str]
    seeds: int = 0
    found_by: int = 1
    """The seed that found it last. The others are searched only if this one passes."""
    only: tuple[str, ...] = ()
    """The activities and faults that it takes."""
    focus: str = ""
    machine: str = ""
    """The state machine of ``tests/property/test_api_model.py`` that finds it, too."""

    @property
    def runs_as(self) -> str:
        """The name under which the module is loaded: the apps' folders are below ``headwater``."""
        is_app = self.module.startswith(("streams.", "consumers."))
        return f"headwater.{self.module}" if is_app else self.module

    def apply(self, source: str) -> str:
        """The module's source with the defect. Each text must occur exactly once."""
        for old, new in self.replace.items():
            if source.count(old) != 1:
                raise ValueError(
                    f"mutation {self.name!r}: {self.module} holds {old!r} {source.count(old)} "
                    "times, not once: write the mutation anew for the present code"
                )
            source = source.replace(old, new)
        return source
