"""Command lines are compared, but neither stored nor shown."""

import pytest

from thinwire.cli.join.child import cannot_run
from thinwire.cli.join.command import checksum, redact_secrets


@pytest.mark.parametrize(
    ("command", "environment"),
    [
        (["train", "--token", "swordfish"], {}),
        (["train", "--token=swordfish"], {}),
        (["train", "hub.token=swordfish"], {}),
        (["sh", "-c", "cd x; TOKEN='swordfish' train"], {}),
        (["sh", "-c", 'train --token "swordfish"; echo'], {}),
        (["train"], {"HF_TOKEN": "swordfish"}),
    ],
)
def test_an_error_does_not_repeat_a_token(command, environment) -> None:
    assert redact_secrets("refused: swordfish!", command, environment) == "refused: ***!"


def test_an_error_keeps_its_cause_but_no_password_of_a_url() -> None:
    text = "No module named 'missing_package' at https://me:pw@host/x?sig=abc"
    hidden = redact_secrets(text, ["python", "-c", "import missing_package"], {})
    assert hidden == "No module named 'missing_package' at https://***@host/x?***"


def test_a_variable_in_place_of_the_command_is_not_shown() -> None:
    assert "swordfish" not in str(cannot_run(["TOKEN=swordfish", "train"], "No such file"))


def test_a_command_changes_with_its_words_and_its_script(tmp_path) -> None:
    (script := tmp_path / "train.py").write_text("lr = 3")
    command = ["python", str(script), "missing.yaml"]
    first = checksum(command, 7)
    assert first == checksum(command, 7) != checksum([*command, "--lr"], 7)
    script.write_text("lr = 0.003")
    assert first != checksum(command, 7) <= 1 << 16
