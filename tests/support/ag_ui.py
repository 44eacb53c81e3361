"""npm's `@ag-ui/client`, which checks the shape and order of events, driven from Python."""

import fcntl
import json
import re
import shutil
import subprocess
import threading
from contextlib import contextmanager
from hashlib import sha256
from pathlib import Path
from tempfile import TemporaryDirectory, TemporaryFile
from uuid import uuid4

import pytest

from tests.support.http_app import TOKEN
from tests.support.http_site import PATIENCE_S
from tests.support.processes import ROOT, eventually

SOURCE = Path(__file__).with_name("ag_ui_client")

GUIDE = (ROOT / "docs/http.md").read_text(encoding="utf-8")


def installed_modules(source):
    """Installs the locked packages beside the environments of `./dev`, once for each lock."""
    if not (shutil.which("node") and shutil.which("npm")):
        pytest.skip("no node and npm on PATH; on Debian: apt-get install npm")
    key = sha256((source / "package-lock.json").read_bytes()).hexdigest()[:12]
    (folder := ROOT / ".envs" / f"npm-{key}").mkdir(parents=True, exist_ok=True)
    with (folder / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not (folder / "installed").exists():
            for each in source.glob("package*.json"):
                shutil.copy(each, folder)
            options = ["--ignore-scripts", "--no-audit", "--no-fund", "--no-update-notifier"]
            subprocess.run(["npm", "ci", *options], cwd=folder, check=True)
            (folder / "installed").touch()
    return folder / "node_modules"


@contextmanager
def npm_project(source):
    """A folder with the scripts and packages of `source`, and the guide's blocks that begin with
    `// NAME.js`.
    """
    modules = installed_modules(source)
    with TemporaryDirectory() as name:
        folder = shutil.copytree(source, Path(name) / "project")
        (folder / "node_modules").symlink_to(modules)
        for code, file in re.findall(r"(?ms)^```jsx?\n(// ([\w-]+\.jsx?)\n.*?)^```", GUIDE):
            (folder / file).write_text(code, encoding="utf-8")
        yield folder


class AgUiTab:
    """One client's agent, with its `messages`, and the `events` of its last run."""

    def __init__(self, write):
        self._write, self._resume = write, {}
        self.messages, self.events, self.sent_ids, self.error = [], [], [], None

    def run(self, **fields):
        self.events, self.error = [], None
        self._resume = {"resume": fields["resume"]} if "resume" in fields else {}
        self._write(fields)
        return self

    def repeat(self):
        return self.run(**self._resume)

    def say(self, text):
        self.sent_ids.append(str(uuid4()))
        return self.run(message={"id": self.sent_ids[-1], "role": "user", "content": text})

    def answer(self, status="resolved", **fields):
        return self.run(resume=[{"interruptId": self.question()["id"], "status": status, **fields}])

    def call(self, method):
        self._write({"method": method})
        return self

    def disconnect(self):
        self.call("abortRun").thrown()

    def thrown(self):
        """Waits for the end of `runAgent`; what it has thrown, or an empty text."""
        eventually(lambda: self.error is not None, PATIENCE_S, lambda: f"no end: {self.events}")
        return self.error

    def outcome(self):
        assert not self.thrown(), (self.error, self.events)
        snapshot, last = self.events[-2:]
        assert last["type"] == "RUN_FINISHED", self.events
        # The client merges snapshots by id, so its order can differ from the server's.
        assert self.messages == snapshot["messages"], self.events
        assert len(set(self.ids())) == len(self.messages), self.messages
        return last["outcome"]["type"]

    def question(self):
        assert self.outcome() == "interrupt", self.events
        [question] = self.events[-1]["outcome"]["interrupts"]
        return question

    def unused_answers(self):
        self.outcome()
        return self.events[-1]["result"]["unusedAnswers"]

    def await_draft(self, text):
        def is_shown():
            assert self.error is None, (self.error, self.events)
            return self.texts()[-1:] == [text]

        eventually(is_shown, PATIENCE_S, lambda: f"no draft {text!r}: {self.events}")

    def texts(self):
        return [each.get("content") for each in self.messages]

    def ids(self):
        return [each["id"] for each in self.messages]

    def values(self, event_type, field):
        return [each[field] for each in self.events if each["type"] == event_type]


class CashierChat:
    """A new thread of `http_chat`, whose id also names its invoice."""

    def __init__(self, kind, run, web, open_tab):
        self.kind, self.name, self.url = kind, uuid4().hex, f"{web.origin}/agents"
        self._bank, self._web, self._open_tab = run.directory, web, open_tab
        self.pay, self.say = f"Pay {self.name}", f"Say {self.name}"
        self.paid = [self.pay, "Checking", "paid", "It is paid"]

    def tab(self, token=TOKEN, client="HttpAgent"):
        return self._open_tab(self.url, self.kind, self.name, token, client)

    def hold(self, point):
        """Returns the function that lets the turn continue."""
        (path := self._bank / f"{self.name}.{point}").touch()
        return path.unlink

    def payments(self):
        path = self._bank / f"{self.name}.payments"
        return path.read_text().split() if path.exists() else []

    def stop(self, token=TOKEN):
        return self._web.stop_turn(self.kind, self.name, token).status_code

    def check_next_turn(self, tab):
        """It adds to the conversation and changes nothing else, also after a reload."""
        before = tab.messages
        assert tab.say("Say more").outcome() == "success"
        assert (tab.messages[:-2], tab.texts()[-2:]) == (before, ["Say more", "It is said"]), (
            tab.messages
        )
        reloaded = self.tab().run()
        assert (reloaded.outcome(), reloaded.messages) == ("success", tab.messages), reloaded.events


@contextmanager
def ag_ui_tabs():
    """Yields a function that opens an `AgUiTab`. The client must print no warning."""

    def open_tab(base_url, kind, thread_id, token=TOKEN, client="HttpAgent"):
        def write(fields):
            line = json.dumps({"tab": number, "client": client, "options": options, **fields})
            print(line, file=node.stdin)
            node.stdin.flush()

        number, headers = len(tabs), {"Authorization": f"Bearer {token}"}
        options = {"url": f"{base_url}/{kind}/ag-ui", "threadId": thread_id, "headers": headers}
        tabs.append(AgUiTab(write))
        return tabs[-1]

    def read():
        for report in map(json.loads, node.stdout):
            tab = tabs[report["tab"]]
            tab.messages = report["messages"]
            if "event" in report:
                tab.events.append(report["event"])
            if "end" in report:
                tab.error = report["end"]

    tabs, command = [], ["node", "--no-warnings", "tabs.js"]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "encoding": "utf-8"}
    with (
        npm_project(SOURCE) as folder,
        TemporaryFile() as log,
        subprocess.Popen(command, cwd=folder, stderr=log, **pipes) as node,
    ):
        (reader := threading.Thread(target=read)).start()
        try:
            yield open_tab
        finally:
            node.kill()
            reader.join()
            log.seek(0)
            assert not (warnings := log.read().decode()), warnings
