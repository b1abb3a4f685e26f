import pytest


@pytest.fixture
def project(tmp_path, monkeypatch):
    """An empty working folder, in a home of its own."""
    folder = tmp_path / "home" / "repository" / "project"
    folder.mkdir(parents=True)
    monkeypatch.chdir(folder)
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    monkeypatch.setenv("USERPROFILE", str(tmp_path / "home"))
    for name in ("XDG_CONFIG_HOME", "PYTHONPATH"):
        monkeypatch.delenv(name, raising=False)
    return folder
