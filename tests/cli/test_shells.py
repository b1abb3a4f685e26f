"""A listener's hints suit the shell and the firewall of the machine that needs them."""

from __future__ import annotations

import logging
from pathlib import Path
from types import SimpleNamespace

import pytest

from thinwire.base.store import open_store
from thinwire.base.traffic import Traffic
from thinwire.cli.invitation import VARIABLE
from thinwire.cli.join import machine
from thinwire.cli.join.options import parse_join_options
from thinwire.cli.script_options import ScriptOptions
from thinwire.cli.shells import for_any_machine
from thinwire.coordination.machine.channel import ClusterView, FolderChannel, Peer


def test_the_invitation_comes_for_each_shell() -> None:
    words = ["thinwire", "run", "--H", "((0, 8),)", "--key", "my keys\\"]
    assert for_any_machine(words, {VARIABLE: "tw1-a"}).splitlines() == [
        "  THINWIRE_JOIN=tw1-a thinwire run --H '((0, 8),)' --key 'my keys\\'",
        "on Windows, in PowerShell:",
        "  $env:THINWIRE_JOIN='tw1-a'; thinwire run --H '((0, 8),)' --key 'my keys\\'",
        "on Windows, in cmd:",
        '  set "THINWIRE_JOIN=tw1-a" && thinwire run --H "((0, 8),)" --key "my keys\\\\"',
    ]


@pytest.mark.parametrize(
    ("listen", "peers", "mentions"),
    [("7077", {}, True), ("7077", {1: Peer("stopped")}, False), ("127.0.0.1:7077", {}, False)],
)
def test_a_listener_that_nobody_reaches_mentions_the_firewall(
    tmp_path: Path, monkeypatch, caplog, listen: str, peers: dict, mentions: bool
) -> None:
    options = parse_join_options(None, listen, None, False, ["python"], False)
    access = machine.RunAccess(options, None, Traffic(), open_store(tmp_path / "run"))
    host = machine.RealHost(access, ["sleep", "0.1"], ScriptOptions())
    monkeypatch.setattr(machine, "ALONE_TIMEOUT", 0.0)
    monkeypatch.setattr(host, "greet", lambda admission: None)
    monkeypatch.setattr(host, "environment", lambda *_: {})
    channel = FolderChannel(tmp_path)
    channel.publish(ClusterView(peers))
    with caplog.at_level(logging.INFO, "thinwire"):
        assert machine._RealCommand(host, channel).run(SimpleNamespace(has_local_steps=True)) == 0
    assert ("a firewall may block TCP port 7077" in caplog.text) == mentions
