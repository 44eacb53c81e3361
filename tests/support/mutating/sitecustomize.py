"""Installs a mutation when Python starts; see ``tests.support.mutated``."""

import os

from tests.support.mutated import install

install(os.environ["TEST_MUTATION"])
