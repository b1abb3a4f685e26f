"""Python imports this at its start under `thinwire run`; it then runs the file that this hides."""

import os
import sys

if __name__ == "sitecustomize":
    __import__("thinwire_startup").install()
    _here = os.path.dirname(__file__)
    sys.path[:] = [folder for folder in sys.path if os.path.abspath(folder) != _here]
    _own = sys.modules.pop(__name__)
    try:
        __import__(__name__)
    except ModuleNotFoundError as error:
        if error.name != __name__:
            raise
    finally:
        sys.modules.setdefault(__name__, _own)
