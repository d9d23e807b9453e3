import pytest
from tiny_networks import make_minimal_net


@pytest.fixture(scope="module")
def net():
    return make_minimal_net()
