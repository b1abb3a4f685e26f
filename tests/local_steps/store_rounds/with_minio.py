"""Runs the tests of buckets against a real MinIO, which it starts on loopback and ends.

python -m tests.local_steps.store_rounds.with_minio [PROGRAM]
"""

from __future__ import annotations

import hashlib
import os
import shutil
import socket
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

ENDPOINT = "THINWIRE_TEST_MINIO"
USER, PASSWORD = "dummyuser", "dummysecret"
MISSING = """MinIO's server is not on the PATH. conda-forge has it:

    micromamba create -y -p ./minio -c conda-forge minio-server
    make minio MINIO=./minio/bin/minio
"""
TESTS = (
    "tests/integration/groups/test_contract.py", "tests/base/test_store.py",
    "tests/local_steps/store_rounds/test_group.py", "-m", "not exhaustive",
    "-k", "(test_contract.py and bucket and not elastic) or minio or over_s3",
)  # fmt: skip


def options_for(endpoint: str) -> dict[str, Any]:
    return {"key": USER, "secret": PASSWORD, "endpoint_url": endpoint}


def bucket_for(folder: Path) -> tuple[Any, dict[str, Any] | None]:
    """Returns the place and options for a test's run: this folder, or its like in the MinIO."""
    if ENDPOINT not in os.environ:
        return folder, None
    name = hashlib.sha256(str(folder).encode()).hexdigest()[:16]
    return f"s3://runs/{name}", options_for(os.environ[ENDPOINT])


def main(program: str = "minio") -> int:
    if (found := shutil.which(program)) is None:
        sys.exit(MISSING)
    with socket.socket() as free:
        free.bind(("127.0.0.1", 0))
        address = "{}:{}".format(*free.getsockname())
    # Neither server nor client may look for updates or credentials elsewhere.
    os.environ |= {
        ENDPOINT: f"http://{address}", "no_proxy": "127.0.0.1", "AWS_EC2_METADATA_DISABLED": "true",
        "AWS_SHARED_CREDENTIALS_FILE": os.devnull, "AWS_CONFIG_FILE": os.devnull,
        "MINIO_ROOT_USER": USER, "MINIO_ROOT_PASSWORD": PASSWORD, "MINIO_UPDATE": "off",
        "MINIO_BROWSER": "off",
    }  # fmt: skip
    with tempfile.TemporaryDirectory() as folder:
        command = [found, "server", "--quiet", "--address", address]
        server = subprocess.Popen([*command, "--certs-dir", f"{folder}/certs", f"{folder}/data"])
        try:
            make_bucket(server)
            root = Path(__file__).parents[3]
            return subprocess.call([sys.executable, "-m", "pytest", *TESTS], cwd=root)
        finally:
            server.kill()
            server.wait()


def make_bucket(server: subprocess.Popen[bytes]) -> None:
    """Makes the bucket "runs" as soon as the server answers."""
    from s3fs import S3FileSystem

    store, end = S3FileSystem(**options_for(os.environ[ENDPOINT])), time.monotonic() + 120
    while True:
        try:
            return store.mkdir("runs")
        except Exception as error:
            if server.poll() is not None or time.monotonic() > end:
                sys.exit(f"MinIO has not started: {error}")
            time.sleep(0.5)


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
