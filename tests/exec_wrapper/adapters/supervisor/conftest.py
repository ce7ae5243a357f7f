from tests.exec_wrapper.adapters.http.conftest import sites

__all__ = ["sites"]
