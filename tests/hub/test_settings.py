"""What a hub owns goes to JSON and back, and a model to serve comes from a file or a function."""

from __future__ import annotations

import json
import random
import re
import sys
from pathlib import Path

import pytest
import torch

import thinwire as tw
from thinwire.cli.hub import chosen_settings, load_model, read_settings
from thinwire.errors import ConfigError
from thinwire.hub.access import read_token
from thinwire.hub.core import UpdateResult
from thinwire.hub.journal import Record
from thinwire.hub.metrics import HubMetrics, StatusCollector
from thinwire.hub.settings import HubSettings, difference, read_description, spans_of
from thinwire.local_steps.worker.parameters import described

KEPT = {"memory": 100}
ANSWERED = UpdateResult((bytes(15), bytes(5)), Record.of(b"an update"), 0)
ALL = [
    HubSettings(),
    HubSettings(H=tw.RandomGaps(4), seconds=1.5, seed=9),
    HubSettings(H=((0, 1), (10, 8)), compressor=tw.Sign()),
    HubSettings(exchange=tw.Hub(tw.NoFeedback(), tw.DelayedNesterov(), tw.FixedN(3))),
    chosen_settings(8, True, 2.0, 0.02, 0.0, False, KEPT, "weight", 5, "scale", "nesterov", 1),
    chosen_settings(
        8, False, None, 0.02, 0.1, False, {}, "7", None, "accept", "delayed-nesterov", 1
    ),
    chosen_settings(8, False, None, 0.02, 0.1, True, KEPT, "live", None, "accept", "average", 1),
]


@pytest.mark.parametrize("settings", ALL, ids=repr)
def test_settings_go_to_json_and_back(settings: HubSettings, tmp_path: Path) -> None:
    text = json.dumps(settings.as_dict())
    again = HubSettings.from_dict(json.loads(text))
    assert again.as_dict() == json.loads(text)
    assert again.exchange == settings.exchange
    (tmp_path / "settings.json").write_text(text)
    assert read_settings(tmp_path / "settings.json").as_dict() == json.loads(text)


def test_settings_that_cannot_be_told_are_refused(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="function"):
        HubSettings(H=lambda round: 3)
    with pytest.raises(ConfigError, match="a hub's settings are"):
        HubSettings.from_dict({"H": 3})
    for said in ([1], None, {**HubSettings().as_dict(), "sed": 3}):
        with pytest.raises(ConfigError, match="a hub's settings are H, seconds, compressor"):
            HubSettings.from_dict(said)
    with pytest.raises(ConfigError, match=r"set the outer step of the hub: Hub\(outer"):
        HubSettings.from_dict({**HubSettings().as_dict(), "outer": tw.Nesterov().to_json()})
    with pytest.raises(ConfigError, match="a schedule from round 0"):
        HubSettings.from_dict({**HubSettings().as_dict(), "H": [1, 2]})
    with pytest.raises(ConfigError, match="no setting is called"):
        HubSettings.from_dict({**HubSettings().as_dict(), "compressor": {"Eval": {}}})
    with pytest.raises(ConfigError, match="cannot be read"):
        read_settings(tmp_path / "none.json")
    for more in ({"outer": "adam"}, {"count": "all"}):
        asked = {"count": "live", "outer": "average", **more}
        head, tail = (8, False, None, 0.01, 0.01, False, {}, asked["count"]), (None, "accept")
        with pytest.raises(ConfigError, match="choose one of"):
            chosen_settings(*head, *tail, asked["outer"], 0)


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16", "utf-16-le", "utf-32"])
def test_settings_and_tokens_are_read_as_an_editor_saved_them(
    encoding: str, tmp_path: Path
) -> None:
    text = json.dumps(HubSettings(seed=9).as_dict(), indent=2).replace("\n", "\r\n")
    (tmp_path / "a.json").write_bytes(f"\r\n{text}\r\n".encode(encoding))
    assert read_settings(tmp_path / "a.json") == HubSettings(seed=9)
    (tmp_path / "token").write_bytes("\r\na-long-secret\r\n\r\n".encode(encoding))
    assert read_token(tmp_path / "token") == "a-long-secret"


@pytest.mark.parametrize(
    ("content", "said"),
    [
        (json.dumps(list(range(10**5))), "a list of 100,000: [0, 1, 2, 3, 4, 5, ...]"),
        (json.dumps({"x" * 10**5: 1}), "these are a list of 1: "),
        ('{"H": ' * 10**5, "nested too deep"),
        ("[" * 101 + "]" * 101, "nested too deep"),
        ('{"seed": "Zürich"}'.encode("latin-1"), "byte 11, in line 1, is not UTF-8; save the file"),
        (bytes(1 << 21), "has more than 1,048,576 bytes"),
        ("H: 8\n", "cannot be read as JSON"),
        ("", "cannot be read as JSON"),
    ],
    ids=range(8),
)
def test_a_wrong_file_of_settings_is_named_in_a_few_words(
    content: str | bytes, said: str, tmp_path: Path
) -> None:
    file = tmp_path / "a.json"
    file.write_bytes(content if isinstance(content, bytes) else content.encode())
    with pytest.raises(ConfigError, match=re.escape(said)) as refused:
        read_settings(file)
    assert str(file) in str(refused.value)
    assert len(str(refused.value)) < 500 + len(str(file))


@pytest.mark.slow
def test_settings_with_a_wrong_value_anywhere_are_refused_in_a_few_words() -> None:
    """Any part of them, replaced by values of all types, seeded."""
    draw = random.Random(0)
    odd = [None, True, -1, 1e308, 10**400, "", "x" * 10**4, [], [[1]], {}, {"TopK": {}}, [{}] * 999]
    refused = 0
    for _ in range(1500):
        data = part = json.loads(json.dumps(HubSettings(H=tw.RandomGaps(4)).as_dict()))
        key = draw.choice([*part])
        while isinstance(part[key], dict) and part[key] and draw.random() < 0.8:
            part = part[key]
            key = draw.choice([*part])
        part[draw.choice([key, key, "TopK", "k"])] = draw.choice(odd)
        try:
            HubSettings.from_dict(data)
        except ConfigError as error:
            refused += len(str(error)) < 2000
        else:
            refused += 1  # Some of them are right.
    assert refused == 1500


def test_exact_replies_and_residuals_are_not_asked_for_at_once() -> None:
    with pytest.raises(ConfigError, match="--down 0 asks for replies without loss"):
        chosen_settings(8, False, None, 0.01, 0.0, True, {}, "live", None, "accept", "average", 0)


def test_shapes_of_described_tensors_are_read_back() -> None:
    named = [(n, torch.zeros(s)) for n, s in (("a", (3, 4)), ("b", ()), ("c", (5,)), ("d", (0,)))]
    spans = spans_of(described(named, "parameter"))
    assert spans.shapes == ((3, 4), (), (5,), (0,))
    assert spans.d == 18


def test_a_setting_that_one_side_lacks_is_a_difference() -> None:
    hub = {"settings": {"H": 8, "seconds": None}, "tensors": []}
    found = difference(hub, {"settings": {"H": 8, "secones": None}, "tensors": []})
    assert found == (
        "settings",
        "seconds is unknown here and None on the hub; leave it out to adopt the hub's",
    )
    for text in ("[]", "{}", '{"settings": {}, "tensors": [1]}', "nonsense"):
        with pytest.raises(ValueError, match=r"lacks|Expecting"):
            read_description(text)


@pytest.mark.filterwarnings("ignore:Validating sparse tensor invariants")
def test_a_model_comes_from_a_checkpoint_or_a_function(tmp_path: Path, monkeypatch) -> None:
    net = torch.nn.Linear(3, 2)
    torch.save(net.state_dict(), tmp_path / "net.pt")
    for (name, mine), (other, loaded) in zip(
        net.named_parameters(), load_model(str(tmp_path / "net.pt")), strict=True
    ):
        assert name == other
        assert torch.equal(mine, loaded)
    (tmp_path / "my_models.py").write_text(
        "import torch\ndef small():\n    return torch.nn.Linear(3, 2)\n"
        "def bad():\n    raise RuntimeError('oops')\ndef none():\n    pass\n"
    )
    monkeypatch.chdir(tmp_path)
    assert [n for n, _ in load_model("my_models:small")] == ["weight", "bias"]
    torch.save([1, 2], tmp_path / "list.pt")
    w = torch.ones(3)
    torch.save(torch.nn.BatchNorm1d(2).state_dict(), tmp_path / "buffers.pt")
    torch.save({"a": w, "b": w}, tmp_path / "tied.pt")
    torch.save({"a": w.to_sparse()}, tmp_path / "sparse.pt")
    torch.save({1: w}, tmp_path / "numbered.pt")
    (tmp_path / "junk.pt").write_bytes(b"junk")
    for source, word in (
        ("list.pt", "does not hold a dict"),
        ("junk.pt", "not a checkpoint"),
        ("nowhere", "is no file"),
        ("buffers.pt", "'num_batches_tracked' in .* is torch.int64"),
        ("tied.pt", "'a' and 'b' in .* are the same parameter"),
        ("sparse.pt", "sparse_coo, which is not a parameter"),
        ("numbered.pt", r"\{name: tensor\} under 1"),
        ("nowhere:small", "gives no model: ModuleNotFoundError"),
        ("json:small", "gives no model: AttributeError"),
        ("my_models:bad", r"gives no model: RuntimeError: oops \(.*my_models.py:5\)"),
        ("my_models:none", "gives no model: TypeError"),
    ):
        with pytest.raises(ConfigError, match=word):
            load_model(source)
    sys.modules.pop("my_models")


def test_prometheus_text_counts_staleness_cumulatively() -> None:
    from prometheus_client import CollectorRegistry, generate_latest

    from tests.hub.hub_cases import Worker, core
    from thinwire.hub.state import BUCKETS

    hub = core(tw.Hub(downlink=tw.Exact()))
    a, b = Worker(hub, "a"), Worker(hub, "b")
    for _ in range(3):
        a.say()
    b.say()
    meter = HubMetrics(0.0)
    meter.answered("a", 10, ANSWERED, 1.0)
    registry = CollectorRegistry()
    registry.register(StatusCollector(lambda: meter.status(hub.state, 2.0, 7, 41)))
    lines = generate_latest(registry).decode().replace(".0\n", "\n").splitlines()
    assert 'thinwire_hub_staleness_bucket{le="0"} 3' in lines
    assert 'thinwire_hub_staleness_bucket{le="3"} 4' in lines
    assert 'thinwire_hub_staleness_bucket{le="+Inf"} 4' in lines
    # What is staler than the last bound is under none.
    assert sum("staleness_bucket" in line for line in lines) == BUCKETS
    assert "thinwire_hub_staleness_sum 3" in lines
    assert 'thinwire_hub_worker_up_bytes_total{worker="a"} 10' in lines
    assert 'thinwire_hub_worker_down_bytes_total{worker="a"} 20' in lines
    assert 'thinwire_hub_worker_staleness{worker="b"} 0' in lines


def test_a_rate_is_of_the_last_minute_and_silence_of_the_last_word() -> None:
    from tests.hub.hub_cases import core

    hub = core(tw.Hub())
    hub.join("a", 1.0, 1000.0)
    meter = HubMetrics(1000.0, hub.last_seen)

    def seen(now: float) -> tuple[float, float | None]:
        (worker,) = meter.status(hub.state, now, 7, 41)["workers"]
        return worker["rate"], worker["silent"]

    assert seen(1001.0) == (0.0, 1.0)
    for n in range(600):  # Two a second for five minutes.
        meter.answered("a", 10, ANSWERED, 1002.0 + n / 2)
        assert seen(1002.0 + n / 2)[0] == pytest.approx(2.0 if n else 0.0, rel=0.01)
    hub.last_seen["a"] = 1310.0
    assert 0.0 < seen(1331.5)[0] < 1.1
    assert seen(1380.0) == (0.0, 70.0)
    hub.leave("a")
    assert seen(1380.0) == (0.0, None)


def test_a_round_may_end_early_only_where_nobody_waits() -> None:
    net = torch.nn.Linear(2, 1)
    inner = torch.optim.SGD(net.parameters(), lr=0.1)
    with pytest.raises(tw.ConfigError, match=r"due= works only with exchange=Hub"):
        tw.LocalSGD(net, inner, due=lambda local: True)


def test_a_group_has_no_hub() -> None:
    net = torch.nn.Linear(2, 1)
    inner = torch.optim.SGD(net.parameters(), lr=0.1)
    with pytest.raises(tw.ConfigError, match=r"thinwire\.join"):
        tw.LocalSGD(net, inner, exchange=tw.Hub())
