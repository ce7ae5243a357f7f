"""An import hook that keeps the module paths and names of earlier releases working.

Each package lists what has moved in its `moved_names` module, and calls `install_on_demand`. A process that uses only
current paths and names, as every member of a cell does, never loads these tables.

`exec_wrapper` and `agreement` must each work without any other package, so `agreement/import_aliases.py` is a symbolic
link to this file in `exec_wrapper`. It runs in guests too, on Python 3.9.
"""

import importlib.util
import sys
from collections.abc import Callable, Mapping, Sequence
from functools import reduce
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from types import CodeType, ModuleType
from typing import Any


def install_on_demand(package: str) -> None:
    """Like `install`, but load the tables from `package.moved_names` when a module or a name in one is missing.

    A module that still exists then keeps its former names too, except those of the form `Class.member`. For the same
    effect, a package must set its `__getattr__` to the result of `former_module_names`.
    """
    # Any other hook that loads our modules, such as that of the compiled ones, must come first.
    sys.meta_path.insert(sys.meta_path.index(PathFinder), _MissWatcher(package))


def install(package: str, modules: Mapping[str, str], names: Mapping[str, str]) -> None:
    """Make the former module paths of `package` importable.

    A path that starts with a dot is relative to `package`.

    Args:
        package: name of a top-level package.
        modules: the current path of each former module. An empty path stands for a former package. So does
            `PACKAGE.*`, which also says where those of its modules are that have kept their names.
        names: the current `module:name` of each former `module:name` that was renamed or lives in another module.
            Either name may be `Class.member`.
    """
    sys.meta_path.insert(0, _AliasImporter(package, modules, names))


def former_module_names(path: str) -> Callable[[str], object]:
    """Return the `__getattr__` for the module or package at `path`. It looks missing names up in `NAMES`."""
    package, _, module = path.partition(".")

    def look_up(name: str) -> object:
        if name == "__all__":  # `import *` asks for this, and then copies whatever the module has.
            _add_former_names(sys.modules[path], path, _tables(package).NAMES)
        elif not name.startswith("__") and (current := _tables(package).NAMES.get(f".{module}:{name}")):
            return _resolve(current, package)
        raise AttributeError(f"module {path!r} has no attribute {name!r}")

    return look_up


def keep_former_names(owner: type, **current: str) -> None:
    """Give methods or properties of a class their former names too. mypyc cannot compile such an alias in the class."""
    for former, name in current.items():
        setattr(owner, former, vars(owner)[name])


class _MissWatcher:
    """A finder that notices missing modules and names. From the first missing module, it asks an `_AliasImporter`."""

    def __init__(self, package: str) -> None:
        self._package = package
        self._importer: _AliasImporter | None = None

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        if not name.startswith(f"{self._package}."):
            return None
        source = _find_source(name, path)
        if source is None and self._importer is None:
            tables = _tables(self._package)
            self._importer = _AliasImporter(self._package, tables.MODULES, tables.NAMES)
        if self._importer and (alias := self._importer.find_spec(name, path)):
            return alias
        # Packages are left out, because `from package import module` begins with a missing name.
        if source and isinstance(source.loader, SourceFileLoader) and source.submodule_search_locations is None:
            source.loader = _FormerNamesLoader(name, source.loader.path)
        return source


class _FormerNamesLoader(SourceFileLoader):
    """Loads a source file as usual, into a module that also has its former names."""

    def create_module(self, spec: ModuleSpec) -> ModuleType:
        module = ModuleType(spec.name)
        vars(module)["__getattr__"] = former_module_names(spec.name)
        return module


class _AliasImporter:
    """Finder and loader. A former path yields the current module itself, so classes keep their identity."""

    def __init__(self, package: str, modules: Mapping[str, str], names: Mapping[str, str]) -> None:
        self._package = package
        self._modules = {package + former: current for former, current in modules.items()}
        self._names = names

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        if (current := self._current_path(name)) is None:
            return None
        return ModuleSpec(name, self, origin=name, is_package=not current)  # type: ignore[arg-type]

    def create_module(self, spec: ModuleSpec) -> None:
        return None

    def exec_module(self, placeholder: ModuleType) -> None:
        former = placeholder.__name__
        current = self._current_path(former)
        module = importlib.import_module(current, self._package) if current else placeholder
        _add_former_names(module, former, self._names)
        sys.modules[former] = module
        vars(placeholder).update(vars(module))  # A thread that waits for this import already holds the placeholder.

    def get_code(self, former: str) -> CodeType | None:
        """Return the code that `python -m` runs for a former path."""
        spec: Any = importlib.util.find_spec(self._current_path(former) or former, self._package)
        return None if spec.loader is self else spec.loader.get_code(spec.name)

    def _current_path(self, name: str) -> str | None:
        """Return where a former module is now, an empty path for a former package, and None for any other name."""
        if name in self._modules:
            return "" if self._modules[name].endswith("*") else self._modules[name]
        package, _, module = name.rpartition(".")
        pattern = self._modules.get(package, "")
        path = pattern.replace("*", module)
        return path if pattern.endswith("*") and self._exists(path) else None

    def _exists(self, path: str) -> bool:
        """Look for a module without importing its packages. Finders hold the global import lock, and could deadlock."""
        name = importlib.util.resolve_name(path, self._package)
        top, *packages, module = name.split(".")
        spec: Any = importlib.util.find_spec(top)
        directories = ["/".join([root, *packages]) for root in spec.submodule_search_locations]
        return _find_source(module, directories) is not None or self._current_path(name) is not None


def _find_source(name: str, directories: Sequence[str] | None) -> ModuleSpec | None:
    found = PathFinder.find_spec(name, directories)
    # A directory that an upgrade left behind with only `__pycache__` in it is found too, but has no origin.
    return found if found and found.origin else None


def _tables(package: str) -> ModuleType:
    return importlib.import_module(f"{package}.moved_names")


def _add_former_names(module: ModuleType, path: str, names: Mapping[str, str]) -> None:
    """Give `module` the names that `names` lists for `path`."""
    package = path.partition(".")[0]
    for former, current in names.items():
        former_module, _, attribute = former.partition(":")
        if package + former_module == path:
            *owners, last = attribute.split(".")
            setattr(reduce(getattr, owners, module), last, _resolve(current, package))


def _resolve(name: str, package: str) -> object:
    module, _, attribute = name.partition(":")
    return reduce(getattr, attribute.split("."), importlib.import_module(module, package))
