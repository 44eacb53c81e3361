"""The versions that a bug report needs."""

import platform

from headwater._version import __version__


def installed_versions() -> dict[str, str]:
    """The versions of Python, Headwater and its main libraries, by name."""
    from importlib.metadata import PackageNotFoundError, version

    from confluent_kafka import libversion

    found = {"python": platform.python_version(), "librdkafka": libversion()[0]}
    found["headwater"] = __version__
    for name in ("confluent-kafka", "fastavro", "msgspec"):
        try:
            found[name] = version(name)
        except PackageNotFoundError:
            found[name] = "not installed"
    return found
