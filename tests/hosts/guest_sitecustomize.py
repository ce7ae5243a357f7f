"""The `sitecustomize` of prepared guests: caches the byte code of Ansible's modules.

Ansible sends the same source in a new zip file for every task, and compiling it takes much of the task's time.
"""

import marshal
import os
import zipimport

CACHE = "/run/ansible-byte-code"
compile_source = zipimport._compile_source


def compile_once(name, source):
    import hashlib  # other processes need not load it

    path = f"{CACHE}/{hashlib.sha256(source).hexdigest()}"
    if not os.path.exists(path):
        os.makedirs(CACHE, exist_ok=True)
        with open(staged := f"{path}.{os.getpid()}", "wb") as file:
            marshal.dump(compile_source(name, source), file)
        os.replace(staged, path)
    with open(path, "rb") as file:
        return marshal.loads(file.read())


zipimport._compile_source = compile_once
