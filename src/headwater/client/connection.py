"""``headwater.connect()``: one call for ``with`` and for ``async with``."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import TYPE_CHECKING, Any, Unpack

from headwater.client import Client
from headwater.client.aio import AsyncClient
from headwater.client.green_threads import check_real_threads
from headwater.client.migrations import Migrations
from headwater.concurrency.threads import in_thread
from headwater.config import Config, Settings
from headwater.errors import ConfigError
from headwater.state.input_limits import as_list


class Connection:
    """A connection that is not open yet. ``with`` opens it as a :class:`Client`, and ``async with``
    as an :class:`AsyncClient`.
    """

    def __init__(
        self,
        config: Config,
        follow_index: bool,
        migrations: Migrations | None = None,
        types: Iterable[Any] = (),
    ) -> None:
        self._types = as_list(types, "types") if isinstance(types, Iterator) else types
        self._config = config
        self._migrations = migrations
        self._follow_index = follow_index
        self._client: Client | None = None

    def open(self) -> Client:
        """Connect now; end it with ``close()``."""
        client = Client(
            self._config,
            follow_index=self._follow_index,
            migrations=self._migrations,
            types=self._types,
        )
        try:
            client._recovery.connect(client._publisher.connect, client._directory.open)
        except BaseException:
            client.close()
            raise
        return client

    if not TYPE_CHECKING:  # or type checkers would accept every attribute

        def __getattr__(self, name: str) -> Any:
            raise AttributeError(
                f"the result of connect() has no attribute {name!r}; for a client, write "
                "`with headwater.connect() as hw` or `hw = headwater.connect().open()`"
            )

    def __enter__(self) -> Client:
        self._client = self.open()
        return self._client

    def __exit__(self, *_: object) -> None:
        if self._client is not None:
            self._client.close()

    async def __aenter__(self) -> AsyncClient:
        self._client = await in_thread(self.open, undo=Client.close)
        return AsyncClient(self._client)

    async def __aexit__(self, *_: object) -> None:
        if self._client is not None:
            await AsyncClient(self._client).close()


def connect(
    config: Config | None = None,
    *,
    follow_index: bool = False,
    migrations: Migrations | None = None,
    types: Iterable[Any] = (),
    **settings: Unpack[Settings],
) -> Connection:
    """A connection to Headwater's Kafka.

    Without ``config``, settings come from the environment and the file, as in :meth:`Config.load`.
    ``settings`` override them. ``follow_index`` speeds up later recoveries by caching recent index
    entries (2.5 MB per partition) and up to 32 MiB of repeatedly read events. ``migrations``
    upgrades states that older code wrote, and a gap in its versions raises :class:`ConfigError`.
    ``types`` are the classes whose instances states may hold: Pydantic models, dataclasses, msgspec
    structs and enums.
    """
    check_real_threads()
    if migrations is not None:
        migrations.check()
    return Connection(resolved_config(config, settings), follow_index, migrations, types)


def resolved_config(config: Config | None, settings: Settings) -> Config:
    """The given configuration, or else the environment's, overridden by ``settings``."""
    if not isinstance(config, Config | None):
        raise ConfigError('config must be a Config; name brokers as bootstrap_servers="host:port"')
    if config is None:
        return Config.load(**settings)
    return config.with_(**settings) if settings else config
