"""Names that thinwire imports only when a program or a stored setting asks for them."""

from __future__ import annotations

import subprocess
import sys

import pytest

import thinwire as tw

DOCUMENTED = {
    "flat": "read",
    "huggingface": "ThinwireCallback",
    "ledger": "conservation_error",
    "value": "Value",
}


@pytest.mark.slow
def test_a_stored_baseline_opens_in_a_program_that_has_not_imported_it() -> None:
    program = "from thinwire.base.value import Value; print(Value.from_json({'Marsit': {'K': 3}}))"
    assert subprocess.check_output([sys.executable, "-c", program], text=True) == "Marsit(K=3)\n"


@pytest.mark.parametrize(("module", "name"), DOCUMENTED.items())
def test_a_module_that_the_docs_name_is_an_attribute(module: str, name: str) -> None:
    assert callable(getattr(getattr(tw, module), name))
