"""The rules by which an S3 bucket deletes or archives a tier's current values."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

from headwater.encryption import OBJECT_OVERHEAD_BYTES
from headwater.tiers.envelope import MAX_VALUE_BYTES, OVERHEAD_BYTES
from headwater.tiers.file_errors import mapped, s3_response

Rule = Mapping[str, Any]

_TIMEOUT_S = 10.0
_ARCHIVES = ("GLACIER", "DEEP_ARCHIVE")
"""The storage classes whose objects must be restored before they can be read."""
_LARGEST_BYTES = MAX_VALUE_BYTES + OVERHEAD_BYTES + OBJECT_OVERHEAD_BYTES


def is_s3(url: str) -> bool:
    """Whether an address is that of an S3 bucket."""
    return url.startswith(("s3://", "s3a://"))


def bucket_and_folder(url: str) -> tuple[str, str]:
    """The parts of an S3 address. The folder ends with a slash, unless it is empty."""
    bucket, _, path = url.partition("://")[2].partition("?")[0].rpartition("@")[2].partition("/")
    return bucket, f"{path.strip('/')}/".lstrip("/")


def ask_bucket(bucket: str, operation: str, **parameters: str) -> Any:
    """The response to one request. Raises the errors of s3fs."""
    import fsspec

    s3 = fsspec.filesystem("s3")
    return s3.call_s3(operation, Bucket=bucket, timeout=_TIMEOUT_S, **parameters)


def lifecycle_rules(bucket: str) -> list[Rule]:
    """The enabled rules of a bucket. Raises the errors of s3fs."""
    try:
        rules = ask_bucket(bucket, "get_bucket_lifecycle_configuration").get("Rules", ())
    except OSError as error:
        if s3_response(error)[1] != "NoSuchLifecycleConfiguration":
            raise
        return []
    return [rule for rule in rules if rule.get("Status") == "Enabled"]


def harmful_rules(url: str, below: str) -> Iterator[str]:
    """Describe each rule that makes values unreadable in the folder ``below`` an S3 address.
    Versioning does not help: a tier reads only current versions.

    Raises :class:`ConfigError` and :class:`Unavailable` if the rules cannot be read.
    """
    bucket, folder = bucket_and_folder(url)
    folder += f"{below}/"
    with mapped(f"reading the rules of bucket {bucket}"):
        is_tiered = False
        for rule in (each for each in lifecycle_rules(bucket) if _selects(each, folder)):
            name = f"the lifecycle rule {rule.get('ID', '')!r} of bucket {bucket}"
            if when := _when(rule.get("Expiration", {})):
                yield f"{name} deletes objects {when}"
            for move in rule.get("Transitions", ()):
                is_tiered |= move.get("StorageClass") == "INTELLIGENT_TIERING"
                if move.get("StorageClass") in _ARCHIVES:
                    yield f"{name} archives objects in {move['StorageClass']} {_when(move)}".strip()
        for rule in _archive_tiers(bucket) if is_tiered else ():
            if rule.get("Status") == "Enabled" and _selects(rule, folder):
                yield f"the Intelligent-Tiering rule {rule['Id']!r} of {bucket} archives objects"


def _archive_tiers(bucket: str) -> Iterator[Rule]:
    """Objects in INTELLIGENT_TIERING can be read at once, unless one of these archives them."""
    position: dict[str, str] = {}
    while True:
        page = ask_bucket(bucket, "list_bucket_intelligent_tiering_configurations", **position)
        yield from page.get("IntelligentTieringConfigurationList", ())
        if not page.get("IsTruncated") or not page.get("NextContinuationToken"):
            return
        position = {"ContinuationToken": page["NextContinuationToken"]}


def _selects(rule: Rule, folder: str) -> bool:
    """Whether a rule applies to any value that a tier may save in a folder."""
    selection = rule.get("Filter") or {"Prefix": rule.get("Prefix")}
    selection = {**selection, **selection.get("And", {})}
    prefix = selection.get("Prefix") or ""
    shares_keys = folder.startswith(prefix) or prefix.startswith(folder)
    needs_tags = bool(selection.get("Tag") or selection.get("Tags"))  # a tier sets none
    # Some tools write 0 for a bound that is not set.
    above_bytes = selection.get("ObjectSizeGreaterThan") or 0
    below_bytes = selection.get("ObjectSizeLessThan") or _LARGEST_BYTES
    shares_sizes = above_bytes < _LARGEST_BYTES and below_bytes > OVERHEAD_BYTES
    return shares_keys and shares_sizes and not needs_tags


def _when(action: Rule) -> str:
    """When an action applies; empty for an expiration of delete markers only."""
    if action.get("Date"):
        return f"from {action['Date']:%Y-%m-%d} on"
    days = action.get("Days")
    if not days:
        return ""
    return "after 1 day" if days == 1 else f"after {days} days"
