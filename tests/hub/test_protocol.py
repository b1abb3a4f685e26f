"""The generated code is what hub.proto says, and frames are cut as both sides expect."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from tests.repository.house.house_source import SRC
from thinwire.hub import protocol

PROTO = SRC / "thinwire" / "hub" / "hub.proto"


def test_the_committed_code_is_what_the_proto_generates(tmp_path: Path) -> None:
    pytest.importorskip("grpc_tools", reason="grpcio-tools is not installed (the dev extra)")
    command = [sys.executable, "-W", "ignore", "-m", "grpc_tools.protoc", f"-I{SRC}"]
    command += [
        f"--python_out={tmp_path}",
        f"--pyi_out={tmp_path}",
        f"--grpc_python_out={tmp_path}",
    ]
    command.append(str(PROTO))
    subprocess.run(command, check=True, timeout=60)
    for name in ("hub_pb2.py", "hub_pb2.pyi", "hub_pb2_grpc.py"):
        fresh = (tmp_path / "thinwire" / "hub" / name).read_text()
        assert fresh == PROTO.with_name(name).read_text(), f"{name}: run `make proto`"


def test_a_frame_is_cut_and_its_last_piece_says_so() -> None:
    frame = bytes(range(256)) * (protocol.PIECE_BYTES // 256)
    for n, whole, count in (
        (protocol.PIECE_BYTES, protocol.PIECE_BYTES, 1),
        (protocol.PIECE_BYTES - 1, protocol.PIECE_BYTES - 2, 8),
        (2 * protocol.SHORT_BYTES + 1, protocol.SHORT_BYTES, 3),
    ):
        cut = list(protocol.pieces(frame[:5], frame[5:n], whole=whole))
        assert b"".join(piece.data for piece in cut) == frame[:n]
        assert [piece.last for piece in cut] == [False] * (count - 1) + [True]
