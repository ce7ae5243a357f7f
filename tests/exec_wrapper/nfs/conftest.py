import pytest

from tests.exec_wrapper.nfs.calls import Service, check_tree


@pytest.fixture
def start(tmp_path):
    """Start file services. Whatever a test does to them, their rows must form a consistent tree at its end."""
    services = []

    def start_one(**options):
        services.append(Service(tmp_path / str(len(services)), **options))
        return services[-1]

    yield start_one
    for service in services:
        check_tree(service)
        service.adapter.close()


@pytest.fixture
def nfs(start):
    return start()
