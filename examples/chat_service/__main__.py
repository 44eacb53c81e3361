"""`python -m examples.chat_service`: Headwater's services and one web worker."""

import os

import uvicorn

from examples.mock_server import local_fleet

with local_fleet():  # with a mock model and a Kafka, unless named
    uvicorn.run("examples.chat_service.api:app", port=int(os.getenv("PORT") or 8000))
