"""Whether an S3 bucket keeps the values that a tier deletes or replaces.

The check needs ``s3:GetBucketVersioning`` and ``s3:GetLifecycleConfiguration``, and warns if it
lacks them. It does not cover object locks, replication to other buckets, or other object stores.
"""

from __future__ import annotations

from collections.abc import Mapping
from datetime import timedelta
from typing import Any

from headwater.tiers.file_errors import mapped, s3_response

_TIMEOUT_S = 10.0


def is_s3(url: str) -> bool:
    """Whether :func:`versions_kept` can be asked about an address."""
    return url.startswith(("s3://", "s3a://"))


def versions_kept(url: str) -> timedelta:
    """For how long the bucket keeps former versions below an S3 address: zero if it never had
    versioning, and ``timedelta.max`` if no lifecycle rule removes all of them.

    Raises :class:`ConfigError` and :class:`Unavailable` if that is not known.
    """
    bucket, _, path = url.partition("://")[2].partition("?")[0].rpartition("@")[2].partition("/")
    with mapped(f"asking for the versioning of bucket {bucket}"):
        import fsspec

        ask, options = fsspec.filesystem("s3").call_s3, {"Bucket": bucket, "timeout": _TIMEOUT_S}
        # A suspended one keeps the versions that it has.
        if not ask("get_bucket_versioning", **options).get("Status"):
            return timedelta(0)
        try:
            rules = ask("get_bucket_lifecycle_configuration", **options).get("Rules", ())
        except OSError as error:
            if s3_response(error)[1] != "NoSuchLifecycleConfiguration":
                raise
            rules = ()
    folder = f"{path.strip('/')}/".lstrip("/")
    return min((_expiry(rule, folder) for rule in rules), default=timedelta.max)


def _expiry(rule: Mapping[str, Any], folder: str) -> timedelta:
    selection = rule.get("Filter") or {"Prefix": rule.get("Prefix", "")}
    expiry = rule.get("NoncurrentVersionExpiration", {})
    selects_all = selection.keys() == {"Prefix"} and folder.startswith(selection["Prefix"])
    if rule.get("Status") == "Enabled" and selects_all and expiry.keys() == {"NoncurrentDays"}:
        return timedelta(days=expiry["NoncurrentDays"])
    return timedelta.max
