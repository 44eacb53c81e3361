"""What a quiet compactor keeps, although its garbage collector runs rarely."""

import gc
import weakref

import pytest

from headwater.kafka.topics.setup import connect_fleet
from streams.snapshots.app import rare_collections
from streams.snapshots.routes.reconciler import Reconciler

pytestmark = pytest.mark.kafka


def test_the_reconcilers_idle_connection_is_freed_with_its_caches(config):
    reconciler = Reconciler(config, connect_fleet(config), dict, lambda *_: {})
    with rare_collections():
        gc.collect()
        recovery = weakref.ref(reconciler._lifecycle(0.0).recovery)
        recovery().recover_or_empty("anyone")
        reconciler._free_idle_client(30.0)
        assert recovery() is not None
        reconciler._free_idle_client(61.0)
        assert recovery() is None
    reconciler._release()
