"""`python -m thinwire_cli`: a released name of `python -m thinwire.cli`."""

from thinwire.cli import main

__all__ = ["main"]

if __name__ == "__main__":
    main()
