"""The driver's retries, as the log shows them."""

from concurrent.futures import ThreadPoolExecutor
from threading import Barrier

from thinwire.base.store import FolderStore
from thinwire.coordination.store.calls import Create
from thinwire.coordination.store.driver import Driver


def test_calls_of_several_threads_report_one_outage_once(tmp_path, caplog, monkeypatch) -> None:
    store = FolderStore(tmp_path)
    driver = Driver(store, 60.0)
    all_have_failed = Barrier(4, timeout=60)
    tried = set()

    def create_of(name, pieces):
        if name not in tried:
            tried.add(name)
            raise ConnectionError("refused")
        all_have_failed.wait()
        return True

    def create(name):
        return (yield Create(name, b""))

    driver.drive(create("first"))
    monkeypatch.setattr(store, "create_of", create_of)
    with ThreadPoolExecutor(4) as pool:
        assert all(pool.map(lambda name: driver.drive(create(name)), "abcd"))
    assert [caplog.text.count(each) for each in ("does not answer", "answers again")] == [1, 1]
