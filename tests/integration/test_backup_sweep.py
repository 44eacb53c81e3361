"""The file of an interrupted save holds content, which an erasure must not leave behind."""

import os
import threading

import pytest

from consumers.backup import job
from headwater.tiers import open_tier
from headwater.tiers.files import PARTIAL
from tests.support.clusters import fresh_config
from tests.support.processes import eventually

pytestmark = pytest.mark.kafka


def test_a_running_backup_removes_the_files_of_a_killed_one(headwater_kafka, tmp_path, monkeypatch):
    monkeypatch.setattr(job, "_SWEEP_S", 0)
    config, stop, begun = fresh_config(headwater_kafka, partitions=1), threading.Event(), []
    with open_tier(tmp_path, config) as tier:
        backup = job.Backup(config, tier, interval=job.INTERVAL / 100)
        thread = threading.Thread(target=backup.run, args=(stop, lambda: begun.append(True)))
        thread.start()
        try:
            eventually(lambda: begun and (tmp_path / PARTIAL).is_dir(), 60, "the backup has begun")
            (draft := tmp_path / PARTIAL / "draft").write_text("erased content")
            os.utime(draft, (0, 0))
            eventually(lambda: not draft.exists(), 60, "the file is removed")
        finally:
            stop.set()
            thread.join()
