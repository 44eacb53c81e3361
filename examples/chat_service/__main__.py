"""`python -m examples.chat_service`: Headwater's services, a node and the HTTP interface."""

import os

import uvicorn

from examples.chat_service.api import app
from examples.mock_server import local_fleet

with local_fleet("examples.chat_service.agents"):  # with a mock model and a Kafka, unless named
    uvicorn.run(app, port=int(os.getenv("PORT") or 8000), timeout_graceful_shutdown=2)
