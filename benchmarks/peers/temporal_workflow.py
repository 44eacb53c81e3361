"""Temporal's workflow in `lives`, in a module of its own: the sandbox imports it for each run."""

from datetime import timedelta

from temporalio import workflow

with workflow.unsafe.imports_passed_through():
    from benchmarks.lives_load import digest

_TIMEOUT = timedelta(seconds=10)  # Temporal has no default


@workflow.defn
class LifeWorkflow:
    """A change of state costs no write: a replay of the history makes it again."""

    def __init__(self) -> None:
        self._replies: list[str] = []
        self._message: str | None = None

    @workflow.run
    async def run(self, task: dict) -> str:
        """Call the model in each turn, and then wait for a message."""
        for turn in range(task["turns"]):
            reply = await workflow.execute_activity(
                "model", args=[workflow.info().workflow_id, turn], start_to_close_timeout=_TIMEOUT
            )
            self._replies.append(reply)
        await workflow.wait_condition(lambda: self._message is not None)
        return digest(task["text"], self._replies, self._message)

    @workflow.signal
    def tell(self, message: str) -> None:
        """Receive the message."""
        self._message = message
