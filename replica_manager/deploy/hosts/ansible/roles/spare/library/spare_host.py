"""The Ansible module that inspects one host and operates its members. The operations are in `module_utils`.

It runs before SPARE is installed, so they use only the standard library. They decide nothing: `layout` and `names` come
from the planner.
"""

from typing import Any

from ansible.module_utils.basic import AnsibleModule
from ansible.module_utils.spare_cell_file import check_cell_file, configure
from ansible.module_utils.spare_common import respond
from ansible.module_utils.spare_former_host import disown
from ansible.module_utils.spare_gateway import change_gateway, inspect_gateway
from ansible.module_utils.spare_inspection import inspect
from ansible.module_utils.spare_members import prepare, reload, restart, retire, start, stop
from ansible.module_utils.spare_status import wait
from ansible.module_utils.spare_supplies import install, publish
from ansible.module_utils.spare_swap import change_swap


def perform(operation: str, layout: Any, names: list[str], text: str) -> Any:
    """Run one operation."""
    if operation.startswith("await_"):
        return wait(layout, names, operation.removeprefix("await_"))
    if operation in (
        with_text := {function.__name__: function for function in (configure, check_cell_file, change_gateway)}
    ):
        return with_text[operation](layout, text)
    if operation == "retire":
        return retire(layout, names[0], text)
    if operation == "reload":
        return reload(layout, names)
    if operation == "bootstrap":
        return start(layout, names, is_bootstrap=True)
    plain = (inspect, inspect_gateway, install, publish, change_swap, prepare, start, stop, restart, disown)
    return {function.__name__: function for function in plain}[operation](layout, names)


def main() -> None:
    """Read the arguments from Ansible, and answer it."""
    arguments = {
        "operation": {"required": True},
        "layout": {"type": "dict", "required": True},
        "names": {"type": "list", "elements": "str", "default": []},
        "text": {"no_log": True},
    }
    module = AnsibleModule(arguments, supports_check_mode=True)
    if module.check_mode and not module.params["operation"].startswith("inspect"):
        module.exit_json(skipped=True)
    respond(module, lambda: perform(**module.params))


if __name__ == "__main__":
    main()
