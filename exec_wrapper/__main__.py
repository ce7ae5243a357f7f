"""`python3 -m exec_wrapper --link LINK [--image NAME] MODULE[:FACTORY] [arguments…]`."""

import sys

from exec_wrapper.main import main
from exec_wrapper.python_defaults import keep_guest_defaults

if __name__ == "__main__":
    keep_guest_defaults()
    sys.exit(main())
