"""Look-ups of many keys in a run that has more pages than a reader caches."""

from types import SimpleNamespace

from headwater.log.snapshots.index_pages import PageRoot, PageRun, cut, rows_of
from headwater.recovery.pages import PageReader


def test_a_batch_reads_its_pages_once_and_by_large_fetches():
    def pool(name):
        def pick_values(_, offsets):
            reads.append(name)
            return {offset: pages[offset] for offset in offsets}

        return SimpleNamespace(topic=lambda _: SimpleNamespace(pick_values=pick_values))

    pages, reads = [], []
    reader = PageReader(pool("points"), 0, cached=2, near=pool("near"))
    for shift in (0, 1):  # the second run replaces the first
        rows = {b"agent-%d" % number: number + shift for number in range(100)}
        root = PageRoot(runs=(PageRun(len(pages), 6, len(rows)),))
        pages += cut(rows_of(rows), 6)
        for _ in range(3):
            assert reader.offsets(root, [*rows, b"absent"]) == rows
    assert reads == ["near", "near"]


def test_a_reader_without_room_keeps_next_to_nothing():
    rows = {b"agent-%d" % number: number for number in range(100)}
    pages = list(cut(rows_of(rows), 6))
    topic = SimpleNamespace(pick_values=lambda _, offsets: {at: pages[at] for at in offsets})
    reader = PageReader(SimpleNamespace(topic=lambda _: topic), 0, cached=0, kept_rows=0)
    assert reader.offsets(PageRoot(runs=(PageRun(0, 6, len(rows)),)), rows) == rows
    assert (len(reader._pages._pages), reader._list_pages._most) == (0, 0)
    assert len(reader._rows[0][1]) == 1
