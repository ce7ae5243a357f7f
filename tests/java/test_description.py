"""Which descriptions and container images get the agent, and which are refused."""

from pathlib import Path

import pytest

from images.containers.tree import Tree
from images.errors import RecipeInvalid
from images.java_agent.installation import SOURCES_PREFIX, has_jvm
from images.services.compiler import define_service
from images.services.schema import TEMPLATES
from replica_manager.services.description_check import check_description, load_description
from tests.containers.local_images import write_archive

JRE = {"jre/lib/server/libjvm.so": "x", "jre/lib/libinstrument.so": "x", "jre/release": 'JAVA_VERSION="11.0.2"'}
JAVA_8 = {"old/jre/lib/amd64/server/libjvm.so": "x", "old/jre/lib/rt.jar": "x"}


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("[java]", "needs either `war` or `jar`"),
        ('java = {war = "/a", jar = "/b"}', "needs either `war` or `jar`"),
        ('[java]\nwar = "/a"\narguments = ["b"]', "applies only with `jar`"),
        ('[java]\njar = "/a"\ncontext_path = "/b"', "applies only with `war`"),
        ('[java]\njar = "/a"\noptions = ["Xmx1g"]', "is not an option"),
        ('server = "replaceable"\nreads = ["/"]\n[java]\njar = "/a"', "cannot be combined with [java]"),
    ],
)
def test_a_mistake_is_named(tmp_path: Path, text: str, message: str) -> None:
    (tmp_path / "service.toml").write_text(f'name = "shop"\n{text}\n')
    (error,) = [one for one in check_description(tmp_path / "service.toml") if one.severity == "error"]
    assert message in error.message


@pytest.mark.parametrize("name", ["java", "python"])
def test_only_a_java_service_needs_the_compiler(tmp_path: Path, name: str) -> None:
    recipe = define_service(load_description(TEMPLATES / name / "service.toml"), TEMPLATES / name, tmp_path).recipe
    assert any(file.path.startswith(SOURCES_PREFIX) for file in recipe.files) == (name == "java")


@pytest.mark.parametrize(("files", "expected"), [({"bin/sh": "x"}, False), (JRE, True), (JRE | JAVA_8, True)])
def test_a_jvm_is_found_anywhere_in_an_image(tmp_path: Path, files: dict[str, str], expected: bool) -> None:
    assert has_jvm(Tree(write_archive(tmp_path / "tree", files))) == expected


@pytest.mark.parametrize(
    ("files", "message"),
    [
        (JAVA_8, "'/old/jre' is older than Java 11"),
        (JRE | {"jre/release": 'JAVA_VERSION="9"'}, "older than Java 11"),
        (JRE | {"jre/lib/j9vm/libjvm.so": "x"}, "OpenJ9"),
        ({"lib/server/libjvm.so": "x"}, "lacks the module java.instrument"),
    ],
)
def test_a_jvm_that_cannot_load_the_agent_is_refused(tmp_path: Path, files: dict[str, str], message: str) -> None:
    with pytest.raises(RecipeInvalid, match=message):
        has_jvm(Tree(write_archive(tmp_path / "tree", files)))
