"""Which images get the agent, and the files and options that load it."""

import posixpath
import re
from typing import Final

from msgspec.structs import replace

from exec_wrapper.protocol.description import CONTAINER_ROOT
from images.containers.tree import Tree
from images.errors import RecipeInvalid
from images.java_agent import sources
from images.overlay import GUEST_ROOT
from images.recipe import Recipe, RecipeFile, RecipeStep

_HOOKS: Final = f"{GUEST_ROOT}/exec_wrapper/adapters/hooks"
AGENT_PATH: Final = f"{_HOOKS}/java.jar"
AUTHORITY_PATH: Final = f"{_HOOKS}/java-authority.crt"
SOURCES_PREFIX: Final = f"{GUEST_ROOT}/build/java/"
"""The builder compiles the files of a recipe that are here into `AGENT_PATH`, and does not keep them."""
JAVA_SESSIONS: Final = "/var/lib/spare-sessions"
_VERSION_MIN: Final = 11
# An entry point may start the JVM as any user.
_OPEN_SESSIONS: Final = f"""python3 -c '
import os
from exec_wrapper.adapters.container.tree import Tree
tree = Tree("{CONTAINER_ROOT}")
tree.make_directory("{JAVA_SESSIONS}")
os.chmod(tree.resolve("{JAVA_SESSIONS}"), 0o777)
'"""


def with_agent(recipe: Recipe, authority: str, has_container: bool) -> Recipe:
    """Add the agent to a recipe. `authority` is the certificate that HTTPS calls must trust, if there is one."""
    texts = {SOURCES_PREFIX + name: content.decode() for name, content in sources().items()}
    texts |= {f"{_HOOKS}/java.options": tool_options(), AUTHORITY_PATH: authority}
    files = [RecipeFile(path, text) for path, text in texts.items() if text]
    steps = [RecipeStep("preparing the directory of the sessions", _OPEN_SESSIONS)] * has_container
    return replace(recipe, files=(*recipe.files, *files), steps=(*steps, *recipe.steps))


def tool_options(agent: str = AGENT_PATH, authority: str = AUTHORITY_PATH, sessions: str = JAVA_SESSIONS) -> str:
    """Return the start of `JAVA_TOOL_OPTIONS`. The service's own options follow, and take precedence."""
    options = (
        f"-Xbootclasspath/a:{agent} -javaagent:{agent}={authority} -Dspare.sessions={sessions}",
        # Every identity hash is 1. Any other value would depend on when an object was first hashed.
        "-XX:+UnlockExperimentalVMOptions -XX:hashCode=2",
        # A request ends when all threads are idle, and the optimizing compiler can be busy for seconds.
        "-XX:TieredStopAtLevel=1 -XX:-UseDynamicNumberOfCompilerThreads -XX:-UsePerfData",
        # The shim recognizes the addresses of databases, mail and calls in their IPv4 form.
        "-Djava.net.preferIPv4Stack=true",
    )
    return " ".join(options)


def has_jvm(tree: Tree) -> bool:
    """Return whether a container image has a JVM.

    Raises:
        RecipeInvalid: it has only JVMs that cannot load the agent.
    """
    found = (re.fullmatch(r"(.*/)lib/(?:amd64/)?\w+/libjvm\.so", path) for path in tree.files_below("/"))
    obstacles = {match[1]: _obstacle(tree, match[1]) for match in found if match}
    if obstacles and all(obstacles.values()):
        home, obstacle = min(obstacles.items())
        hint = f"Base the image on OpenJDK {_VERSION_MIN} or later with HotSpot. With jlink, add java.instrument."
        raise RecipeInvalid(f"The container's JVM in {posixpath.normpath(home)[:200]!r} {obstacle}.", hint)
    return bool(obstacles)


def _obstacle(tree: Tree, home: str) -> str:
    version = re.search(rb'JAVA_VERSION="(\d{1,3})', tree.read(f"{home}release", 65536))
    if tree.read(f"{home}lib/rt.jar", 1) or (version and int(version[1]) < _VERSION_MIN):
        return f"is older than Java {_VERSION_MIN}"
    if tree.files_below(f"{home}lib/j9vm"):
        return "is OpenJ9, whose identity hashes differ between replicas"
    return "" if tree.read(f"{home}lib/libinstrument.so", 1) else "lacks the module java.instrument"
