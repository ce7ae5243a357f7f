from tests.exec_wrapper.adapters.container.conftest import box
from tests.exec_wrapper.adapters.daemons.conftest import cell
from tests.exec_wrapper.adapters.http.conftest import sites

__all__ = ["box", "cell", "sites"]
