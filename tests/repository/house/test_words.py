"""Every public name is explained, and everything the README and the examples show runs."""

from __future__ import annotations

import ast
import inspect
import itertools
import re
import subprocess
import sys
from pathlib import Path

import pytest

import thinwire as tw
from tests.helpers import forked
from tests.helpers.unpatched import users_environment
from tests.repository.house.house_source import SRC, files, module_of, tree_of

ROOT = SRC.parent
SENTENCE = re.compile(r"[A-Z0-9`].*[.:]\Z", re.DOTALL)


def first_sentence(doc: str | None) -> bool:
    """Whether a docstring's first paragraph is a sentence of two words at least."""
    paragraph = inspect.cleandoc(doc or "").split("\n\n")[0]
    return bool(SENTENCE.match(paragraph)) and len(paragraph.split()) > 1


def values_explained() -> dict[str, str]:
    """The docstrings that follow assignments at the top of a module, by the name assigned."""
    found = {}
    for path in files():
        body = tree_of(path).body
        for before, after in itertools.pairwise(body):
            if not (isinstance(after, ast.Expr) and isinstance(after.value, ast.Constant)):
                continue
            targets = (
                before.targets
                if isinstance(before, ast.Assign)
                else [before.target]
                if isinstance(before, ast.AnnAssign)
                else []
            )
            found |= {t.id: str(after.value.value) for t in targets if isinstance(t, ast.Name)}
    return found


def test_the_door_lists_exactly_what_it_holds() -> None:
    assert sorted(set(tw.__all__)) == sorted(tw.__all__)
    assert all(hasattr(tw, name) for name in tw.__all__)
    door = (
        "annotations",
        "TYPE_CHECKING",
        "Any",
        "import_module",
        "iter_modules",
    )
    shown = {
        name
        for name, value in vars(tw).items()
        if not name.startswith("_") and not inspect.ismodule(value) and name not in door
    }
    assert shown <= set(tw.__all__)


@pytest.mark.parametrize("name", sorted(set(tw.__all__) - {"__version__"}))
def test_a_public_name_begins_with_a_sentence(name: str) -> None:
    value = getattr(tw, name)
    own = value.__doc__ if inspect.isclass(value) or inspect.isfunction(value) else None
    assert first_sentence(own or values_explained().get(name)), own


def test_first_sentence_fails_on_none_on_a_word_and_on_a_signature() -> None:
    assert first_sentence("Takes the mean.\n\nMore.")
    for doc in (None, "", "Mean.", "takes the mean.", "Takes the mean", "Seat(rank: int, N: int)"):
        assert not first_sentence(doc)


def public_methods() -> list[tuple[str, object]]:
    found = []
    for name in tw.__all__:
        value = getattr(tw, name)
        if inspect.isclass(value) and value.__module__.startswith("thinwire"):
            for part, method in vars(value).items():
                function = method.fget if isinstance(method, property) else method
                if not part.startswith("_") and inspect.isfunction(function):
                    found.append((f"{name}.{part}", function))
    return found


SHELL = [name for name, _ in public_methods() if name.startswith(("LocalSGD", "LockStep"))]


@pytest.mark.parametrize("name", SHELL)
def test_a_method_of_the_shell_begins_with_a_sentence(name: str) -> None:
    assert first_sentence(inspect.getdoc(dict(public_methods())[name]))


def test_a_module_begins_with_a_sentence() -> None:
    docs = {module_of(path): ast.get_docstring(tree_of(path)) or "" for path in files()}
    docs[""] = docs[""].replace("thinwire: t", "T", 1)  # It begins with the package's own name.
    assert [module for module, doc in docs.items() if not first_sentence(doc)] == []


def python_blocks(text: str) -> list[str]:
    return re.findall(r"^```python\n(.*?)^```", text, re.DOTALL | re.MULTILINE)


def run(program: str | Path, folder: Path, *, code: bool = False, ranks: int = 0) -> str:
    """Runs a program in an empty folder on an unpatched torch, and returns what it prints."""
    command = [sys.executable, "-W", "error", *(["-c"] if code else []), str(program)]
    if ranks:
        # Torch itself warns where a model is sharded.
        command = [sys.executable, "-m", "torch.distributed.run", "--standalone"]
        command += ["--nproc-per-node", str(ranks), str(program)]
    return printed_by(command, folder)


STRICT = """
import functools, runpy, sys, warnings, torch.multiprocessing as processes
warnings.simplefilter("error")
processes.spawn = functools.partial(processes.start_processes, start_method="fork")
runpy.run_path(sys.argv.pop(), run_name="__main__")
"""


def run_forked(program: Path, folder: Path, ranks: int = 0) -> str:
    """Like `run`, without the wait for torch's import."""
    start = forked.torchrun(ranks) if ranks else [forked.python(), "-c", STRICT]
    return printed_by([*start, str(program)], folder)


def printed_by(command: list[str], folder: Path) -> str:
    done = subprocess.run(
        command,
        cwd=folder,
        env=users_environment(),
        capture_output=True,
        text=True,
        timeout=300,
        check=False,
    )
    assert done.returncode == 0, done.stderr[-3000:]
    return done.stdout


@pytest.mark.slow
@pytest.mark.parametrize("page", ["docs/python/localsgd.md"])
def test_a_pages_python_runs_from_top_to_bottom(page: str, tmp_path: Path) -> None:
    blocks = python_blocks((ROOT / page).read_text(encoding="utf-8"))
    assert blocks
    run("\n".join(blocks), tmp_path, code=True)


def test_python_blocks_finds_python_and_nothing_else() -> None:
    text = "a\n```python\nx = 1\n```\n```\nno\n```\n```sh\nno\n```\n```python\ny = 2\n```\n"
    assert python_blocks(text) == ["x = 1\n", "y = 2\n"]


EXAMPLES = sorted((ROOT / "examples").glob("*.py"))


SMALL = r"loss 0\.[0-4]\d\d"
"""A model that has learned nothing has a loss of 1.39."""
ALONE = {
    "compressors.py": r"^    1\.0x smaller, 100\.0% sent   Identity\(\)\n"
    r"(.*x smaller.*\n){5}  3\d\d\.\dx smaller,  [45]\d\.\d% sent   TopK\(density=0\.01\) >> Sign",
    "ddp.py": r"^step 1: loss 4\.\d+\n(.*\n){3}test accuracy (4[5-9]|5\d)\.\d%\n",
    "train.py": r"^epoch 5: loss .*\nepoch 10: loss .*\ntest accuracy (9[7-9]|100)\.\d% after ",
    "qsparse_local_sgd.py": rf"^the preset: {SMALL}, .*\nsigns, through a master: {SMALL}, ",
    "qprsgd.py": rf"^ring: {SMALL}, .*\ngossip: {SMALL}, ",
    "one_process.py": r"^greatest error 0\.00\d\d; all replicas equal to the last bit: True\n",
    "resume.py": r"^from step 0\nfrom step 0\nfrom step 52\nbit-identical: True\n",
    "train_torchrun.py": rf"^{SMALL} after 25 rounds: sent ",
    "accelerate_loop.py": rf"^{SMALL} after 32 rounds\nsent \d+ bytes\n",
}
"""What each example prints that is one process."""
TOGETHER = {
    "bucket.py": (0, r"(rank [01]: loss \d\.\d+ after \d+ steps; \d+ rounds: sent .*\s*){2}"),
    "complete.py": (2, r"^epoch 1: (.*\n){19}epoch 20: 9\d\.\d%\n"),
    "fsdp2.py": (4, rf"^{SMALL}; for this rank's half of the model, 25 rounds: sent "),
    "fsdp2_checkpoints.py": (4, r"^loss (0\.\d{6}), and \1 from the checkpoint on; 8 rounds\n"),
}
"""For each example of several processes: the ranks that torchrun starts, and what it prints."""
OF_TRAINERS = {"huggingface_trainer.py", "lightning_trainer.py", "lora.py", "finetune.py"}
"""tests/trainers and tests/repository/docs run these."""
WITH_CONNECT = {"gpt.py"}
"""tests/sync/connect runs these."""


def test_every_example_is_run() -> None:
    assert {path.name for path in EXAMPLES} == {*ALONE, *TOGETHER, *OF_TRAINERS, *WITH_CONNECT}


@pytest.mark.parametrize("name", ["ddp.py", "train.py", "finetune.py"])
def test_the_plain_scripts_know_nothing_of_thinwire(name: str) -> None:
    _, _, code = (ROOT / "examples" / name).read_text(encoding="utf-8").split('"""', 2)
    assert "thinwire" not in code


@pytest.mark.slow
@pytest.mark.parametrize("name", [*ALONE, *TOGETHER])
@pytest.mark.in_ci(
    "ddp.py",
    "qsparse_local_sgd.py",
    "qprsgd.py",
    "resume.py",
    "compressors.py",
    "one_process.py",
    "train_torchrun.py",
    "accelerate_loop.py",
    "bucket.py",
)
def test_an_example_prints_its_result(name: str, tmp_path: Path) -> None:
    ranks, expected = TOGETHER.get(name) or (0, ALONE[name])
    printed = run_forked(ROOT / "examples" / name, tmp_path, ranks)
    assert re.search(expected, printed), printed
    assert [p.name for p in tmp_path.iterdir()] == (["runs"] if name == "complete.py" else [])


@pytest.mark.slow
def test_run_forked_fails_on_a_program_that_warns(tmp_path: Path) -> None:
    (tmp_path / "program.py").write_text("import warnings; warnings.warn('wrong')")
    with pytest.raises(AssertionError, match="UserWarning: wrong"):
        run_forked(tmp_path / "program.py", tmp_path)


@pytest.mark.exhaustive
@pytest.mark.parametrize("name", [*ALONE, *TOGETHER])
def test_an_example_runs_in_new_processes_too(name: str, tmp_path: Path) -> None:
    ranks, expected = TOGETHER.get(name) or (0, ALONE[name])
    printed = run(ROOT / "examples" / name, tmp_path, ranks=ranks)
    assert re.search(expected, printed), printed
    assert [p.name for p in tmp_path.iterdir()] == (["runs"] if name == "complete.py" else [])


BEFORE = """
import os, torch
torch.manual_seed(0)
task = torch.randn(32, 4)
data = torch.randn(100, 64, 32, generator=torch.Generator().manual_seed(int(os.environ["RANK"])))
loader = [(x, (x @ task).argmax(1)) for x in data]
def Model(): return torch.nn.Linear(32, 4)
"""
AFTER = """
dist.all_gather(weights := [torch.empty(4, 32), torch.empty(4, 32)], model.weight.detach())
learned = (model(x).argmax(1) == y).float().mean().item() > 0.8
if dist.get_rank() == 0:
    print(f"{optimizer.round} rounds, equal: {torch.equal(*weights)}, learned: {learned}")
dist.destroy_process_group()
"""


@pytest.mark.slow
def test_the_manuals_three_lines_train_one_model_on_two_ranks(tmp_path: Path) -> None:
    page = (ROOT / "docs/python/localsgd.md").read_text(encoding="utf-8")
    diff = re.findall(r"^```diff\n(.*?)^```", page, re.DOTALL | re.MULTILINE)[-1].splitlines()
    assert sum(line.startswith("+") for line in diff) == 3
    program = tmp_path / "train.py"
    program.write_text(BEFORE + "\n".join(x[1:] for x in diff if not x.startswith("-")) + AFTER)
    # 100 steps: 12 rounds of 8, and finish() for the last 4.
    assert run_forked(program, tmp_path, ranks=2) == "13 rounds, equal: True, learned: True\n"


def test_run_fails_on_a_program_that_fails_or_warns(tmp_path: Path) -> None:
    patched = "import sys; print(any(type(f).__name__ == 'Waiting' for f in sys.meta_path))"
    assert run(patched, tmp_path, code=True) == "False\n"
    with pytest.raises(AssertionError):
        run("import warnings; warnings.warn('no')", tmp_path, code=True)


@pytest.mark.parametrize("path", EXAMPLES, ids=[p.name for p in EXAMPLES])
def test_an_example_fits_one_screen(path: Path) -> None:
    assert len(path.read_text(encoding="utf-8").splitlines()) <= 60
