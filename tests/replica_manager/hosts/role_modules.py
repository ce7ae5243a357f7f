"""Loads the role's modules without Ansible."""

import importlib.util
import sys
from types import ModuleType
from typing import Any
from unittest.mock import Mock

import pytest

from replica_manager.hosts.playbook import ANSIBLE


def load_module(name: str) -> Any:
    """Return a new copy of a module, which a test may change."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(sys, "dont_write_bytecode", True)
        patch.setitem(sys.modules, "ansible.module_utils.basic", Mock())
        patch.setitem(sys.modules, "ansible.module_utils.spare_common", _load("module_utils", "spare_common"))
        return _load("library", name)


def _load(directory: str, name: str) -> ModuleType:
    spec = importlib.util.spec_from_file_location(name, ANSIBLE / "roles/spare" / directory / f"{name}.py")
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module
