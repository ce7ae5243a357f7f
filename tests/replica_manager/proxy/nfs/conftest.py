from tests.exec_wrapper.nfs.conftest import nfs, start  # noqa: F401
