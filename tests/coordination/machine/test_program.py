"""What two machines' programs may differ in, and what they may not."""

import pytest

from thinwire.coordination.machine.program import Program, arguments_in, checksum_of_content

SOURCE = b'"""Trains."""\nNUM_WORKERS = 2\nROOT = "/data/a"\nx = f(1, device="cpu")\n'
CONFIG = b"lr: 0.1\nmodel:\n  depth: 2\n  dtype: float32\noutput_dir: out\n"


@pytest.mark.parametrize(
    ("suffix", "content", "old", "new", "is_same"),
    [
        (".py", SOURCE, b"\n", b"\r\n", True),
        (".py", SOURCE, b"Trains.", b"Trains a model.", True),
        (".py", SOURCE, b"x = ", b"# Why.\nx  =  ", True),
        (".py", SOURCE, b"= 2", b"= 8", True),
        (".py", SOURCE, b"/data/a", b"D:/sets/a", True),
        (".py", SOURCE, b"cpu", b"cuda:1", True),
        (".py", SOURCE, b"f(1", b"f(2", False),
        (".py", SOURCE, b"f(", b"g(", False),
        (".yaml", CONFIG, b"\n", b"  # Tuned.\r\n", True),
        (".yaml", CONFIG, b"float32", b"bfloat16", True),
        (".yaml", CONFIG, b": out", b": other", True),
        (".yaml", CONFIG, b"depth: 2", b"depth: 3", False),
        (".yaml", b"a: [1", b"1", b"2", False),
        (".json", b'{"lr": 0.1, "gpus": 1}', b'"gpus": 1', b'\n"gpus": 2', True),
        (".json", b'{"lr": 0.1}', b"{", b"\xef\xbb\xbf{", True),
        (".json", b'{"lr": 0.1}', b"0.1", b"0.2", False),
        (".toml", b"lr = 0.1\n", b"\n", b" # Tuned.\r\n", True),
        (".ini", b"[a]\nlr = 0.1\n", b"0.1", b"0.2", False),
        (".txt", b"Q: {}\nA:\n", b"\n", b"\r\n", True),
        (".txt", b"Q: {}\nA:\n", b"Q:", b"# Q:", False),
    ],
)
def test_a_file_is_known_by_its_meaning(suffix, content, old, new, is_same) -> None:
    checksums = {checksum_of_content(each, suffix) for each in (content, content.replace(old, new))}
    assert (len(checksums) == 1) == is_same


@pytest.mark.parametrize(
    ("here", "there", "expected"),
    [
        ("--lr 0.1 --flip", "--flip --lr=1e-1", []),
        ("--device cpu --out a --data /mnt/a", "--device cuda --out b --data /srv/b --bf16", []),
        ("out-1", "out-2", []),
        ("--loss l1", "--loss l2", ["--loss has another value"]),
        ("--lr 0.1", "--lr 0.2", ["--lr is 0.1 here, and 0.2 there"]),
        ("--flip", "", ["--flip is given only here"]),
        ("optim.name=x loss=l1", "optim.name=x loss=l2", ["loss has another value"]),
        ("small", "large", ["argument 1 has another value"]),
    ],
)
def test_arguments_that_change_the_training_are_named(here, there, expected) -> None:
    own, other = (Program(arguments_in(each.split())) for each in (here, there))
    assert own.other_arguments(other) == expected


def test_no_word_of_a_command_is_stored() -> None:
    assert "hunter" not in str(arguments_in(["--hf-token", "hunter2", "--auth", "hunter3"]))


def test_only_files_that_both_machines_have_used_are_compared() -> None:
    own = Program({}, {"a.py": "1 2", "b.py": "3 4", "windows.py": "5"}, {"c.txt": "6"})
    other = Program({}, {"a.py": "7 2", "b.py": "8 9"}, {"c.txt": "0"})
    assert own.other_files(other) == ["b.py has other content", "c.txt has other content"]
