"""Maps the errors of file systems, and of the clients below them, to Headwater's."""

from __future__ import annotations

import errno
from collections.abc import Iterator
from contextlib import contextmanager

from headwater.errors import ConfigError, HeadwaterError, Unavailable

_WRONG = (
    *(FileExistsError, IsADirectoryError, NotADirectoryError, PermissionError),
    *(ImportError, NotImplementedError, ValueError),
)
# By name, because botocore is optional.
_WRONG_IN_BOTOCORE = frozenset(
    {
        *("NoCredentialsError", "PartialCredentialsError", "ProfileNotFound", "ConfigParseError"),
        *("NoRegionError", "ParamValidationError", "SSOTokenLoadError"),
        "UnauthorizedSSOTokenError",
    }
)
_TRANSIENT_STATUSES = (307, 408, 409, 429)
_TRANSIENT_CODES = ("RequestTimeout", "IncompleteBody", "BadDigest", "XAmzContentSHA256Mismatch")


@contextmanager
def mapped(doing: str) -> Iterator[None]:
    """Raises what a file system raises in the block as Headwater's errors."""
    try:
        yield
    except HeadwaterError:
        raise
    except Exception as error:  # each file system has errors of its own
        raise to_headwater(error, doing) from error


def to_headwater(error: Exception, doing: str) -> HeadwaterError:
    """The Headwater error for ``error``, met while ``doing`` something. Unknown errors are
    retryable: clients report a store that is down by classes of their own, not as OSError.
    """
    text = f"{doing}: {str(error) or type(error).__name__}"
    if _is_misconfigured(error):
        return ConfigError(f"{text}; check the path, the credentials and the access rights")
    return Unavailable(f"{text}; the call can be made again")


def _is_misconfigured(error: Exception) -> bool:
    status, code = s3_response(error)
    if status:
        transient = status in _TRANSIENT_STATUSES or code in _TRANSIENT_CODES
        return 300 <= status < 500 and not transient
    return (
        isinstance(error, _WRONG)
        or type(error).__name__ in _WRONG_IN_BOTOCORE
        or getattr(error, "errno", None) in (errno.EROFS, errno.ENAMETOOLONG, errno.ELOOP)
    )


def s3_response(error: BaseException) -> tuple[int, str]:
    """HTTP status and error code of the S3 response behind an error; 0 and "" if there is none."""
    for each in (error, error.__cause__):
        response = getattr(each, "response", None)
        if isinstance(response, dict):
            status = response.get("ResponseMetadata", {}).get("HTTPStatusCode", 0)
            return status, response.get("Error", {}).get("Code", "")
    return 0, ""
