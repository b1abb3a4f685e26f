"""Python imports this at startup under `thinwire run`; it then runs any module that it shadows."""

import os
import sys

if __name__ == "sitecustomize":
    _here = os.path.dirname(__file__)
    # PYTHONPATH has a dummy entry below this folder, whose name is the command's options in hex.
    _options = [folder for folder in sys.path if os.path.dirname(folder) == _here]
    if _options and not os.environ.get("THINWIRE_RUN"):
        os.environ["THINWIRE_RUN"] = bytes.fromhex(os.path.basename(_options[0])).decode()
    __import__("thinwire_startup").install()
    sys.path[:] = [f for f in sys.path if os.path.abspath(f) not in (_here, *_options)]
    _this_module = sys.modules.pop(__name__)
    try:
        __import__(__name__)
    except ModuleNotFoundError as error:
        if error.name != __name__:
            raise
    finally:
        sys.modules.setdefault(__name__, _this_module)
