"""Generates a C program with many files, as work for a file system."""

from pathlib import Path
from typing import Final

_FUNCTIONS: Final = 12
_MAKEFILE: Final = "program: main.o $(patsubst %.c,%.o,$(wildcard */*.c))\n\t$(CC) -o $@ $^\n"


def write_source_tree(root: Path, modules: int) -> str:
    """Write a directory for each module, with one source file and three headers. Return what `./program` prints."""
    for module in range(modules):
        directory = root / f"module{module}"
        directory.mkdir(parents=True)
        for header in "abc":
            lines = (f"static long {header}{n}(long x) {{ return x + {n}; }}\n" for n in range(_FUNCTIONS))
            (directory / f"{header}.h").write_text("".join(lines))
        includes = "".join(f'#include "{header}.h"\n' for header in "abc")
        terms = " + ".join(f"a{n}(b{n}(c{n}({module})))" for n in range(_FUNCTIONS))
        (directory / "sum.c").write_text(f"{includes}long sum{module}(void) {{ return {terms}; }}\n")
    calls = "".join(f"long sum{module}(void); sum += sum{module}();\n" for module in range(modules))
    (root / "main.c").write_text(
        f'#include <stdio.h>\nint main(void) {{ long sum = 0;\n{calls}printf("%ld", sum); }}\n'
    )
    (root / "Makefile").write_text(_MAKEFILE)
    return str(sum(module + 3 * n for module in range(modules) for n in range(_FUNCTIONS)))
