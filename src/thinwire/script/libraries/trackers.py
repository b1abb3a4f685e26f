"""Keeps a script from reporting and uploading, on a machine of `--hosts` and in `thinwire plan`.

The user's own machine does both, once. The variables of cli/hosts/variables.py already silence the
trackers, unless the script passes its own settings. Uploads have no such variable.
A machine that has joined late may skip its uploads, too; see `UPLOAD_VETOES`.
"""

from __future__ import annotations

import functools
import inspect
from collections.abc import Callable
from concurrent.futures import Future
from typing import Any

from thinwire.base.command import UPLOAD_VETOES

HUB_WRITES = (
    "create_commit", "upload_file", "upload_folder", "upload_large_folder", "delete_file",
    "delete_files", "delete_folder", "create_branch", "create_tag", "delete_repo",
    "preupload_lfs_files", "super_squash_history", "update_repo_settings",
)  # fmt: skip
"""The methods of Hugging Face's `HfApi` that change a repository, apart from `create_repo`."""


def silence_wandb(wandb: Any) -> None:
    """Disables the runs of `wandb.init`, whatever mode the script passes."""
    if hasattr(wandb, "init"):  # A folder of runs is named wandb, too.
        wandb.init = _with_argument(wandb.init, "mode", "disabled")


def silence_mlflow(mlflow: Any) -> None:
    """Makes MLflow ignore a server that the script passes."""
    uri = mlflow.get_tracking_uri()  # This is still that of the environment.
    mlflow.set_tracking_uri = _with_argument(mlflow.set_tracking_uri, "uri", uri)
    client = mlflow.MlflowClient
    client.__init__ = _with_argument(client.__init__, "tracking_uri", uri)


def skip_hub_uploads(hf_api: Any, is_conditional: bool = False) -> None:
    """Makes the functions of `huggingface_hub.hf_api` return without changing a repository.

    With `is_conditional`, only the calls that `UPLOAD_VETOES` forbid are skipped.
    """

    def create_repo(_: object, repo_id: str, *args: Any, **kwargs: Any) -> Any:
        return hf_api.RepoUrl(repo_id)

    def commit(*args: Any, run_as_future: bool = False, **kwargs: Any) -> Any:
        info = hf_api.CommitInfo(f"{hf_api.api.endpoint}/none/none/commit/0", "", "", "0")
        future: Future[Any] = Future()
        future.set_result(info)
        return future if run_as_future else info

    def unless_vetoed(method: Callable[..., Any]) -> Callable[..., Any]:
        @functools.wraps(method)
        def call(*args: Any, **kwargs: Any) -> Any:
            return (commit if any(veto() for veto in UPLOAD_VETOES) else method)(*args, **kwargs)

        return call

    replacements = {"create_repo": create_repo, **dict.fromkeys(HUB_WRITES, commit)}
    if is_conditional:
        methods = vars(hf_api.HfApi)
        replacements = {n: unless_vetoed(methods[n]) for n in HUB_WRITES if n in methods}
    for name, replacement in replacements.items():
        setattr(hf_api.HfApi, name, replacement)
        setattr(hf_api, name, getattr(hf_api.api, name))  # The module has bound the old method.


def skip_model_pushes(hub: Any) -> None:
    """Makes `push_to_hub` of transformers do nothing, since it first reads from the repository."""
    hub.PushToHubMixin.push_to_hub = _doing_nothing(hub.PushToHubMixin.push_to_hub)


def _doing_nothing(function: Callable[..., Any]) -> Callable[..., None]:
    return functools.wraps(function)(lambda *args, **kwargs: None)


def _with_argument(function: Callable[..., Any], name: str, value: str) -> Callable[..., Any]:
    """Returns a function that always passes this value for one argument."""
    signature = inspect.signature(function)

    @functools.wraps(function)
    def call(*args: Any, **kwargs: Any) -> Any:
        arguments = signature.bind_partial(*args, **kwargs).arguments
        if name in [*arguments][: len(args)]:
            position = [*arguments].index(name)
            return function(*args[:position], value, *args[position + 1 :], **kwargs)
        return function(*args, **{**kwargs, name: value})

    return call
