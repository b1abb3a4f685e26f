"""Git decides which files a host gets."""

import os
import shutil
import tempfile
from contextlib import suppress
from pathlib import Path

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from tests.cli.hosts.projects import git, relative, write
from thinwire.cli.hosts.files import Listing
from thinwire.errors import ConfigError

pytestmark = pytest.mark.usefixtures("project")
NAMES = st.sampled_from(["a", "data", "b.pt", "c d", "ü.py", ":x", "[a]", "#y", "!z"])
PATHS = st.lists(NAMES, min_size=1, max_size=3).map("/".join)
PATTERNS = st.tuples(
    st.sampled_from(["", "", "!", "/", "**/"]),
    NAMES | st.sampled_from(["*", "*.pt", "a/*", "a/**", "[a-c]*"]),
    st.sampled_from(["", "", "/", "\\", "\r", " "]),
).map("".join)
LISTS = (".gitignore", "a/.gitignore", ".git/info/exclude", "../global")


def listed(*included: str) -> Listing:
    listing = Listing()
    listing.add_project(Path.cwd())
    for path in included:
        listing.add_all(Path(path).absolute())
    return listing


@settings(max_examples=40, suppress_health_check=[HealthCheck.function_scoped_fixture])
@given(
    tracked=st.lists(PATHS, max_size=4),
    untracked=st.lists(PATHS, min_size=3, max_size=12),
    excludes=st.dictionaries(st.sampled_from(LISTS), st.lists(PATTERNS, max_size=4)),
)
def test_the_sent_files_are_gits_own_list(project, tracked, untracked, excludes) -> None:
    os.chdir(tempfile.mkdtemp(dir=tempfile.mkdtemp(dir=project)))
    git("init")
    git("config", "core.excludesFile", os.path.abspath("../global"))

    def write_possible(files) -> None:
        for name, text in files.items():
            with suppress(OSError):  # A folder has the name of a file.
                write({name: text})

    write_possible(dict.fromkeys(tracked, ""))
    git("add", ".")
    write_possible(dict.fromkeys(untracked, ""))
    write_possible({name: "\n".join(lines) for name, lines in excludes.items()})
    expected = git("ls-files", "-z", "--cached", "--others", "--exclude-standard").split("\0")
    assert relative(listed().files) == set(expected[:-1])


def test_without_a_repository_ignored_files_environments_and_runs_stay_here() -> None:
    ignores = {".gitignore": "\ufeffdata/\r\n/*.pt\r\n", "../../.config/git/ignore": "*.log\n"}
    kept = {"a.py": "", "sub/b.pt": "", "sub/b.log": "", "sub/.gitignore": "!b.log\n"}
    skipped = ["a.pt", "a.log", "data/x", "env/pyvenv.cfg", "env/a.py", "run/.key"]
    write(ignores | kept | dict.fromkeys([*skipped, "thinwire-logs/a", "__pycache__/a"], ""))
    assert relative(listed().files) == {*kept, ".gitignore"}
    assert "data/x" in relative(listed("data").files)


def test_a_subfolder_follows_its_repository_unless_that_ignores_it() -> None:
    git("init", "..")
    write({"../.gitignore": "*.log\n", "../other.py": "", "a.py": "", "a.log": ""})
    assert relative(listed().files) == {"a.py"}
    write({"../.gitignore": "project/\n"})
    assert relative(listed().files) == {"a.py", "a.log"}


def test_submodules_and_nested_repositories_have_their_own_lists() -> None:
    write(
        {"../library/a.py": "", "../library/.gitignore": "*.o\n", "nested/b.py": "", "nested/c": ""}
    )
    for words in ("init", "add .", "commit -m first"):
        git("-C", "../library", *words.split())
    git("init")
    git("submodule", "add", os.path.abspath("../library"), "module")
    git("init", "nested")
    write({"module/a.o": "", "module/new.py": "", "nested/.git/info/exclude": "c\n"})
    expected = {".gitmodules", "module/a.py", "module/.gitignore", "module/new.py", "nested/b.py"}
    assert relative(listed().files) == expected


def test_folders_arrive_unless_they_are_ignored_inputs() -> None:
    write(
        {".gitignore": "*.pt\ndata/\nempty/\nruns/\n", "best/a.pt": "", "data/x": "", "runs/x": ""}
    )
    for name in ("empty", "deep/er"):
        os.makedirs(name)
    assert relative(listed().folders) == {".", "best", "empty", "runs", "deep", "deep/er"}


def test_an_untracked_secret_is_sent_only_by_its_own_name() -> None:
    key = '{"private_key": "-----BEGIN PRIVATE KEY-----made up"}'
    secrets = {".env": "", "conf/.env.local": "", "id_rsa": "", "a.pem": "", "account.json": key}
    write(secrets | {".env.example": "", "tests/fixture.key": ""})
    git("init")
    git("add", "tests")
    assert relative(listed().files) == {".env.example", "tests/fixture.key"}
    assert relative(listed("conf").secrets) == {*secrets}
    assert relative(listed(".env").secrets) == {*secrets} - {".env"}
    assert ".env" in relative(listed(".env").files)


def test_files_named_as_secrets_stay_behind_but_vocabularies_and_source_code_do_not() -> None:
    secrets = {"secrets.yaml", "credentials.json", "token.txt", ".hf_token", "wandb_api_key.txt"}
    secrets |= {"conf/secrets.prod.toml", "client_secret_12.apps.json", "me_accessKeys.csv"}
    others = {"tokenizer.json", "tokens.txt", "added_tokens.json", "id_to_token.json", "tokens.py"}
    others |= {"secrets.py", "secrets.example.yaml", "credentials/__init__.py", "secret_garden.txt"}
    write(dict.fromkeys(secrets | others | {"secrets/wandb"}, ""))
    listing = listed()
    assert relative(listing.files) == others
    assert relative(listing.secrets) == secrets | {"secrets"}


def test_an_outer_link_is_followed_under_the_projects_patterns_and_an_inner_one_is_kept() -> None:
    outer = dict.fromkeys(
        ["../big/x", "../set/x", "../set/a.pt", "../set/raw/y", "../set/.env"], ""
    )
    write(outer | {".gitignore": "data/\n*.pt\nraw/\n", "private.pt": "", "sub/a": ""})
    links = {"data": "../big", "set": "../set", "best": "private.pt", "sub/loop": ".."}
    for link, target in (links | {"broken": "nowhere", "up": ".."}).items():
        os.symlink(target, link)
    listing = listed()
    assert relative(listing.files) == {".gitignore", "sub/a", "set/x"}
    assert relative(listing.links) == {"best", "sub/loop"}
    assert "data/x" in relative(listed("data").files)


def test_a_repository_that_git_cannot_read_is_refused() -> None:
    write({".git": "gitdir: nowhere\n"})
    with pytest.raises(ConfigError, match="git says: not a git repository"):
        listed()


def test_a_git_that_fails_sends_nothing(monkeypatch, tmp_path) -> None:
    write({".gitignore": "secret\n", "secret": ""})
    failing = '#!/bin/sh\ncase "$*" in *check-ignore*) echo broken >&2; exit 1;; esac\n'
    (tmp_path / "git").write_text(f'{failing}exec {shutil.which("git")} "$@"\n')
    (tmp_path / "git").chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}{os.pathsep}{os.environ['PATH']}")
    with pytest.raises(ConfigError, match="git says: broken"):
        listed()
