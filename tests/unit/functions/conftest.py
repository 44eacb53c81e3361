import pytest

import headwater
from tests.support.suppliers import Supplier, as_plain


@pytest.fixture(params=[headwater.function, as_plain], ids=["async", "plain"])
def function(request):
    return request.param


@pytest.fixture
def shop():
    return Supplier()
