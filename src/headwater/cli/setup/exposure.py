"""The checks of ``doctor`` for data that reaches further, or stays longer, than intended."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from datetime import timedelta
from typing import TYPE_CHECKING

from headwater.diagnostics.text import without_password
from headwater.errors import HeadwaterError

if TYPE_CHECKING:
    from confluent_kafka.admin import ClusterMetadata

    from headwater.config import Config

Finding = tuple[str, str, str]
"""The name of a check, its warning, and the advice."""


def exposures(config: Config, cluster: ClusterMetadata) -> Iterator[Finding]:
    """All of these warnings."""
    from headwater.backup.pin import read_pins

    yield from nested_prefixes(config, cluster.topics)
    pins = read_pins(config, range(len(cluster.topics[config.topic("checkpoints")].partitions)))
    yield from versioned_buckets([config.backup, config.replica, *(pin.address for pin in pins)])


def nested_prefixes(config: Config, topics: Collection[str]) -> Iterator[Finding]:
    """Other installations that this one's prefixed ACLs cover. Brokers list only the topics that a
    login may describe, so a denial ends the warning.
    """
    from headwater.kafka.properties import security_protocol

    if security_protocol(config.kafka) == "PLAINTEXT":  # no logins, so no tenants
        return
    for name in sorted(topics):
        other = name.removesuffix("layout")
        is_installation = other != name and f"{other}events" in topics
        if is_installation and other != config.prefix and other.startswith(config.prefix):
            yield (
                "tenants",
                f"the prefix {other!r} begins with {config.prefix!r}, whose prefixed ACLs cover it",
                "if it is another tenant's, deny it to this one's principals; see docs/security.md",
            )


def versioned_buckets(addresses: Collection[str | None]) -> Iterator[Finding]:
    """Buckets in which erased content stays for good, or of which that is not known."""
    from headwater.tiers.lifecycle import is_s3
    from headwater.tiers.versions import versions_kept

    for address in sorted({each for each in addresses if each and is_s3(each)}):
        try:
            kept = versions_kept(address)
        except HeadwaterError as error:
            advice = "allow s3:GetBucketVersioning and s3:GetLifecycleConfiguration, or check it"
            yield "erasure", f"not known whether erased content stays: {error}", advice
            continue
        if kept == timedelta.max:
            yield (
                "erasure",
                f"{without_password(address)} has versioning: erased content stays in its bucket",
                "add a lifecycle rule with NoncurrentVersionExpiration; erasure takes that longer",
            )
