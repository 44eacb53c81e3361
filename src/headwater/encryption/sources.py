"""Where master keys come from: the setting itself, a file, or a function of the application.

A key is 32 random bytes in base64 or hex. A function returns one key or a list, as text, bytes or
``MasterKey``. Its module must be installed, on ``PYTHONPATH`` or in the current directory.
``decrypt-only:`` may stand before a function, as before a file.
"""

from __future__ import annotations

import os
import re
from collections.abc import Callable
from functools import partial
from pathlib import Path

from headwater.config.files import read_text
from headwater.diagnostics.text import error_text
from headwater.encryption.keys import KEY_BYTES, LocalMasterKey, MasterKey, parse_keys, without_keys
from headwater.errors import ConfigError, KeyUnavailable
from headwater.loader import load_named

_FUNCTION = re.compile(r"[^\W\d][\w.]*:[^\W\d]\w*")
_PATH = re.compile(r"file:(.+)|((?:/|\.\.?/|~).*)")
_MAX_FILE_BYTES = 1 << 16
_MAX_ID_BYTES = 255
_KEY_FORM = "a key is 32 bytes in base64 or hex, as `headwater encryption new-key` prints it"


def key_source(setting: str) -> Callable[[], list[MasterKey]]:
    """A function that reads the master keys anew, the current one first, or raises
    :class:`KeyUnavailable`. Raises :class:`ConfigError` for a setting of no known form.
    """
    if parse_keys(setting):
        return partial(_master_keys, setting, "encryption_key")
    if path := _PATH.fullmatch(setting):
        return partial(_from_file, path[1] or path[2])
    if _FUNCTION.fullmatch(setting):
        return partial(_from_function, setting)
    raise ConfigError(f"encryption_key must be keys, file:PATH or module:function; {_KEY_FORM}")


def _from_file(path: str) -> list[MasterKey]:
    source = f"the key file {without_keys(path)}"
    try:
        text = read_text(Path(os.path.expanduser(path)), _MAX_FILE_BYTES)  # noqa: PTH111
    except (ConfigError, OSError) as error:
        cause = error.strerror if isinstance(error, OSError) else error
        raise KeyUnavailable(f"cannot read {source}: {cause}") from None
    return _master_keys(text, source)


def _from_function(spec: str) -> list[MasterKey]:
    try:
        found = load_named(spec)()
    except Exception as error:  # noqa: BLE001 - the application's code may raise anything
        raise KeyUnavailable(f"{spec} gave no keys: {without_keys(error_text(error))}") from None
    return _master_keys(found, f"the result of {spec}")


def _master_keys(found: object, source: str) -> list[MasterKey]:
    if isinstance(found, list | tuple) and found:
        return [key for each in found for key in _master_keys(each, source)]
    if isinstance(found, bytes) and len(found) == KEY_BYTES:
        return [LocalMasterKey(found)]
    text = found.decode(errors="replace") if isinstance(found, bytes) else found
    if isinstance(text, str) and (secrets := parse_keys(text)):
        return [LocalMasterKey(secret) for secret in secrets]
    if not isinstance(found, MasterKey):
        raise KeyUnavailable(f"{source} must hold keys and nothing else; {_KEY_FORM}")
    name: object = found.id
    if not (isinstance(name, str) and 0 < len(name.encode()) <= _MAX_ID_BYTES):
        raise KeyUnavailable(f"{source}: a key's id must be a text of 1 to {_MAX_ID_BYTES} bytes")
    return [found]
