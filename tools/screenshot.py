"""Takes `docs/console.png`: the snapshots of the README's loop.

Run `./dev run python -m tools.screenshot`, with Chromium on PATH.
"""

import re
import runpy
import tempfile
from pathlib import Path

import headwater
from headwater.local import LocalKafka
from streams.snapshots import Timing
from tests.support.console import LOGIN, chromium, serving
from tests.support.fleet import await_compacted
from tests.support.stage import compacting
from tools.check_docs import ROOT


def main() -> None:
    """Run the README's program on a Kafka of its own, and photograph the agent's page."""
    [code] = re.findall(r"(?ms)^```python\n(# reader\.py.*?)^```", (ROOT / "README.md").read_text())
    with tempfile.TemporaryDirectory() as folder, LocalKafka() as kafka:
        program = Path(folder, "reader.py")
        program.write_text(code)
        reader = runpy.run_path(str(program))["reader"]
        with (
            headwater.host(reader, bootstrap_servers=kafka.bootstrap_servers, node_id="n1") as hw,
            compacting(hw.config, timing=Timing(commit_s=2)),
            serving(hw.config) as url,
            chromium() as browser,
        ):
            page = browser.new_page(
                viewport={"width": 1200, "height": 630}, extra_http_headers=LOGIN
            )
            hw.start("reader-1", kind=reader)
            hw.result("reader-1", timeout=300)
            await_compacted(hw.config, hw.partitions)
            page.goto(f"{url}/agents/reader-1?tab=snapshots")
            page.get_by_text("Incremental").first.wait_for()
            page.screenshot(path=ROOT / "docs" / "console.png")


if __name__ == "__main__":
    main()
