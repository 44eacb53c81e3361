"""An S3 server on loopback (moto), and an environment in which AWS libraries reach nothing else."""

import os
import threading
from contextlib import contextmanager

import pytest
from werkzeug.serving import make_server


@contextmanager
def aws_environment(endpoint):
    """Dummy credentials, no metadata look-ups, and ``endpoint`` for every service."""
    variables = {
        "AWS_ACCESS_KEY_ID": "dummy",
        "AWS_SECRET_ACCESS_KEY": "dummy-secret",
        "AWS_DEFAULT_REGION": "us-east-1",
        "AWS_EC2_METADATA_DISABLED": "true",
        "AWS_ENDPOINT_URL": endpoint,
        "AWS_CONFIG_FILE": os.devnull,
        "AWS_SHARED_CREDENTIALS_FILE": os.devnull,
        "AWS_MAX_ATTEMPTS": "1",
        "BOTO_CONFIG": os.devnull,
        "no_proxy": "127.0.0.1",
    }
    with pytest.MonkeyPatch.context() as patch:
        for name in [name for name in os.environ if name.startswith("AWS_")]:
            patch.delenv(name)
        for name, value in variables.items():
            patch.setenv(name, value)
        yield


@contextmanager
def serving(app, **options):
    """The port on loopback at which a WSGI application is served."""
    server = make_server("127.0.0.1", 0, app, threaded=True, **options)
    threading.Thread(target=server.serve_forever, args=(0.02,), daemon=True).start()
    try:
        yield server.server_port
    finally:
        server.shutdown()


@contextmanager
def s3_at(port):
    """Directs s3fs, which caches its clients, to a port on loopback."""
    from s3fs import S3FileSystem

    with aws_environment(f"http://127.0.0.1:{port}"):
        S3FileSystem.clear_instance_cache()
        try:
            yield S3FileSystem(use_listings_cache=False)
        finally:
            S3FileSystem.clear_instance_cache()


class S3Server:
    """moto, or the WSGI application ``fault`` while that is set. ``fs`` is a client of its own."""

    fault = moto = fs = None

    def __call__(self, environ, start_response):
        return (self.fault or self.moto)(environ, start_response)


@contextmanager
def s3_server():
    server = S3Server()
    with serving(server) as port, s3_at(port) as server.fs:
        from moto.server import create_backend_app

        server.moto = create_backend_app("s3")
        yield server
