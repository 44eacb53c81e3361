"""compose.yaml, run by Docker Compose on any engine with Docker's API."""

from __future__ import annotations

import os
import secrets
import shutil
import subprocess
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from functools import cached_property
from pathlib import Path

import docker
import pytest
from docker.models.containers import Container
from testcontainers.compose import DockerCompose

from headwater.local.ports import choose_nodes
from tests.support.processes import eventually

ROOT = Path(__file__).resolve().parent.parent.parent
_IMAGE = "localhost/headwater:test"
_SETTINGS = ("HEADWATER_", "EXTERNAL_KAFKA", "AWS_", "COMPOSE_")
_TUNING = {"HEADWATER_PARTITIONS", "HEADWATER_HEARTBEAT", "HEADWATER_LEASE"}
"""Settings that are passed on, to fit the fleet on a small machine."""


def engine() -> docker.DockerClient:
    """A client of the container engine; skips the test where none answers."""
    try:
        client = docker.from_env(timeout=1200)
        client.ping()
    except docker.errors.DockerException as error:
        where = os.environ.get("DOCKER_HOST", "its usual place")
        pytest.skip(f"no container engine answers at {where}: {error}")
    return client


def compose_program() -> list[str]:
    """Docker's plugin, or else the standalone program; skips the test without either."""
    for program in (["docker", "compose"], ["docker-compose"]):
        if shutil.which(program[0]):
            command = [*program, "version", "--short"]
            done = subprocess.run(command, capture_output=True, text=True, check=False)
            if done.returncode == 0 and not done.stdout.startswith("1."):
                return program
    pytest.skip("needs Compose 2 or newer, as `docker compose` or `docker-compose`")


def isolated(**variables: str) -> list[str]:
    """A command prefix that replaces the developer's settings, which may name a real cluster or
    backup, with these.
    """
    unset = [f"-u{name}" for name in os.environ.keys() - _TUNING if name.startswith(_SETTINGS)]
    return ["env", *unset, *(f"{name}={value}" for name, value in variables.items())]


class ComposeProject(DockerCompose):
    """compose.yaml with its own name and ports, so that it can run beside the developer's."""

    def __init__(self, program: list[str]) -> None:
        # `up --wait` fails if a container ends, as the demo's does.
        super().__init__(ROOT / "compose", wait=False)
        self._program = program
        self.name = f"headwater-test-{secrets.token_hex(4)}"
        self.image = os.environ.get("HEADWATER_IMAGE") or _IMAGE
        self.console_port, self.web_port, *self.broker_ports = (
            node.port for node in choose_nodes(5)
        )

    @cached_property
    def compose_command_property(self) -> list[str]:
        ports = {f"KAFKA_{n}_PORT": str(port) for n, port in enumerate(self.broker_ports, start=1)}
        ports |= {"CONSOLE_PORT": str(self.console_port), "WEB_PORT": str(self.web_port)}
        return [
            *isolated(HEADWATER_IMAGE=self.image, ENV_FILE=os.devnull, **ports),
            *self._program,
            f"--file={ROOT / 'compose/compose.yaml'}",
            f"--project-name={self.name}",
            "--profile=feed",
            f"--env-file={os.devnull}",  # instead of the developer's compose/.env
        ]

    def __call__(self, *arguments: str) -> str:
        """The standard output of a Compose command, which must succeed."""
        command = [*self.docker_compose_command(), *arguments]
        done = subprocess.run(command, input="", capture_output=True, text=True, check=False)
        assert done.returncode == 0, f"compose {' '.join(arguments)}\n{done.stdout}{done.stderr}"
        return done.stdout


class Fleet:
    """The containers of a Compose project, by service, and additional ones, by name."""

    def __init__(self, client: docker.DockerClient, compose: ComposeProject) -> None:
        self._client = client
        self.compose = compose
        self._added: dict[str, Container] = {}

    def start_demo(self, name: str, round_: str) -> None:
        """Start another round of the demo."""
        full_name = f"{self.compose.name}-{name}"
        command = ("python", "-m", "compose.demo", round_)
        self.compose("run", "-dT", "--no-deps", f"--name={full_name}", "demo", *command)
        self._added[name] = self._client.containers.get(full_name)

    def start_pod(
        self, name: str, command: list[str], variables: dict[str, str], image: str = ""
    ) -> None:
        """Start a container as compose/kubernetes does: it can write to /data and /tmp only."""
        network = f"{self.compose.name}_default"
        self._added[name] = self._client.containers.create(
            image or self.compose.image,
            command,
            environment=variables,
            network=network,
            networking_config={network: self._client.api.create_endpoint_config(aliases=[name])},
            hostname=name,
            cap_drop=["ALL"],
            security_opt=["no-new-privileges"],
            read_only=True,
            tmpfs={"/tmp": ""},
            mounts=[docker.types.Mount("/data", "")],  # a tmpfs there would belong to root
        )
        self._added[name].start()

    def stop(self, service: str, grace_s: int) -> None:
        """SIGTERM, and SIGKILL after the grace period."""
        self.container(service).stop(timeout=grace_s)

    def again(self, service: str) -> None:
        """Start a container that was killed."""
        self.container(service).start()

    def kill(self, service: str) -> None:
        """SIGKILL to what runs in it. The restart policy does not apply to this."""
        self.container(service).kill()

    def is_well(self, service: str) -> bool:
        """Whether it runs, and the engine reports it as healthy."""
        container = self.container(service)
        return (container.status, container.health) == ("running", "healthy")

    def run(self, service: str, *command: str) -> tuple[int, str]:
        """Run something in a container; its exit code and what it said."""
        done = self.container(service).exec_run(list(command))
        return int(done.exit_code or 0), done.output.decode(errors="replace")

    def ended(self, service: str) -> int | None:
        """Its exit code, None while it runs."""
        state = self.container(service).attrs["State"]
        return None if state["Running"] else int(state["ExitCode"])

    def said(self, service: str, *, log: bool = True) -> str:
        """All that it wrote; without its ``log``, only standard output."""
        text: bytes = self.container(service).logs(stderr=log)
        return text.decode(errors="replace")

    def container(self, service: str) -> Container:
        """With its present attributes."""
        added = self._added.get(service)
        return self._client.containers.get(
            added.id if added else f"{self.compose.name}-{service}-1"
        )

    def down(self, *options: str) -> None:
        """Remove all containers, and the network."""
        try:
            while self._added:
                self._added.popitem()[1].remove(force=True, v=True)
        finally:
            self.compose("down", "--remove-orphans", *options)


@contextmanager
def fleet() -> Iterator[Fleet]:
    """A fleet that is not up yet; its containers and volumes go with the block."""
    with closing(engine()) as client:
        compose = ComposeProject(compose_program())
        if not os.environ.get("HEADWATER_IMAGE"):
            # Not by Compose, which needs BuildKit. It builds no image that already exists.
            build = compose.get_config()["services"]["kafka-1"]["build"]
            client.images.build(
                path=build["context"],
                dockerfile=build["dockerfile"],
                tag=compose.image,
                network_mode="host",
                rm=True,
            )
        containers = Fleet(client, compose)
        try:
            yield containers
        finally:
            containers.down("--volumes", "--timeout=1")


def until(true: Callable[[], bool], timeout_s: float, what: Callable[[], str]) -> None:
    """:func:`eventually`, for a condition that asks the engine."""
    eventually(true, timeout_s, what, step_s=0.5)
