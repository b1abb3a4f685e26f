"""The list of all that thinwire changes in other libraries, beside their public hooks.

`tests/repository/house/test_patches.py` searches the source for patches that are missing here, and
compares the list with docs/reference/patches.md.
"""

from __future__ import annotations

from typing import NamedTuple


class Patch(NamedTuple):
    """One change.

    Args:
        what: the names that are replaced.
        purpose: what the replacement does.
        by: the functions that make or undo it, each as module:name; no name for an import.
    """

    what: str
    purpose: str
    by: str


PATCHES = {
    "`thinwire run`": [
        Patch(
            "Python's import system",
            "notices torch and trainers",
            "script.startup.thinwire_startup:find_spec script.startup.thinwire_startup:install "
            "script.startup.sitecustomize:",
        ),
        Patch(
            "`multiprocessing.Process.start`",
            "tells a loader's spawned worker that it is none of the script's own processes",
            "base.private_apis.torch:around_new_workers",
        ),
        Patch(
            "`DistributedDataParallel`'s methods",
            "run rounds",
            "script.libraries.torch:take_over_ddp script.wrapper:patch_torch_ddp",
        ),
        Patch(
            "`Parameter.data`",
            "tells whether the script may have written weights between two steps",
            "base.private_apis.data_access:watch_data",
        ),
        Patch(
            "`Trainer.__init__`, the class of Lightning's strategy",
            "add the plug-in",
            "script.libraries.torch:after_init trainers.lightning:plug_into",
        ),
    ],
    "`thinwire run`, or the drop-in wrapper": [
        Patch(
            "`Optimizer.state_dict`, `load_state_dict`",
            "carry the rounds' state",
            "script.libraries.torch:keep_loaded_states script.ddp_mode.state:_without_inner",
        ),
        Patch(
            "`torch.save`; under `thinwire run` also the saves of safetensors, "
            "Keras and `torch.distributed.checkpoint`",
            "write the global model, and let machines compare their files",
            "script.libraries.torch:watch_saves script.libraries.torch:watch_torch_save",
        ),
        Patch(
            "the iterator of `DataLoader`, `Optimizer.__init__`",
            "find the end of an epoch, and of a training",
            "base.private_apis.torch:count_batches",
        ),
        Patch(
            "the model's `_parameters`, between steps",
            "notices a read outside the training loop",
            "base.private_apis.parameters:start base.private_apis.parameters:stop",
        ),
        Patch("`GradScaler.step`", "finds the optimizer", "script.libraries.torch:_hooked"),
        Patch(
            "`torch.autograd.backward`",
            "notices training, also without DDP or an optimizer",
            "script.libraries.torch:_watch_backward",
        ),
        Patch(
            "`distributed_c10d._update_default_pg`",
            "runs the last round",
            "base.private_apis.torch:before_destroy",
        ),
        Patch("`sys.exit`", "notices a failure", "base.ending:watch_exit"),
        Patch(
            "`sys.excepthook`",
            "reports a lost rank, and our errors, in one line; hides our frames at Ctrl-C",
            "script.lost:install_excepthook script.startup.thinwire_startup:_hide_frames_at_ctrl_c "
            "script.startup.thinwire_startup:_without_own_frames",
        ),
    ],
    "`--join`, `--listen`": [
        Patch(
            "`DataLoader`, its iterator and its fetcher; Accelerate's `prepare_data_loader`",
            "shard the data",
            "base.private_apis.torch:watch_loaders script.libraries.torch:_shard_loaders "
            "script.libraries.accelerate:install base.private_apis.torch:restorer_of_loaders",
        ),
        Patch(
            "`__init__` of `Optimizer` and DDP; `Module.eval`, `train`",
            "notice training and evaluations",
            "script.libraries.torch:install_join_mode "
            "script.join_mode.watch.train_mode:start script.join_mode.watch.train_mode:stepped",
        ),
        Patch(
            "DDP's `_pre_forward`, `_post_forward` and `join_hook`",
            "let a rank evaluate alone, or run out of inputs",
            "base.private_apis.torch:around_ddp_forward script.libraries.torch:_patch_ddp "
            "script.join_mode.optimizers.ddp:post_hook script.join_mode.optimizers.ddp:in_forward",
        ),
        Patch(
            "the trainer's `training_step`, `log` and loaders; Lightning's `setup_data`",
            "tell training from evaluation, and log bytes",
            "script.libraries.transformers:on_train_begin script.libraries.transformers:_plug_into "
            "script.libraries.lightning:_patch_loops",
        ),
        Patch(
            "TRL's count of tokens", "cover whole steps", "base.private_apis.trl:set_token_count"
        ),
        Patch(
            "the trainer's `evaluation_loop`, and meanwhile its `prediction_step`, "
            "`preprocess_logits_for_metrics` and the loader's `end_of_dataloader`",
            "share an evaluation among the machines",
            "script.libraries.trainer_evaluation:evaluation_loop "
            "script.libraries.trainer_evaluation:__iter__",
        ),
        Patch(
            "a stream's `_next_index` and `fetch`; the trainer's `get_batch_samples`; Accelerate's "
            "`__init__`, `accumulate`, `backward` and loaders; Lightning's `advance`, `run` and "
            "`backward`",
            "split each step",
            "base.private_apis.torch:cut_streams script.libraries.accelerate:_split_windows "
            "script.libraries.windows.accelerate:_own_batches "
            "script.libraries.windows.transformers:__init__ "
            "script.libraries.windows.lightning:__init__",
        ),
        Patch(
            "Lightning's `callback_metrics`",
            "cover whole steps",
            "script.libraries.lightning:_patch_metrics",
        ),
        Patch(
            "the model's `_compiled_call_impl` and layers' modes; `torch.compile`",
            "check and split the model's calls",
            "script.libraries.torch:_watch_gradients "
            "script.join_mode.split.at_model.state:switched_off",
        ),
        Patch(
            "a loader's `in_order`",
            "gives all machines their batches in one order",
            "script.join_mode.data.sweeps:__init__",
        ),
        Patch(
            "the state of a learning rate scheduler",
            "takes back its step after a dropped batch",
            "script.join_mode.synchronous.schedules:restore_if_beyond",
        ),
        Patch(
            "the trainer's `_run_epoch` and `_maybe_log_save_evaluate`; Lightning's validation, "
            "`on_advance_end` and counters; the best score, and the numbers in callbacks",
            "take a late machine to the run's step",
            "base.private_apis.lightning:count_as_stepped "
            "script.libraries.windows.lightning:_advance "
            "script.libraries.trainer_state:write script.libraries.trainer_state:_set_existing",
        ),
        Patch(
            "`torch.autograd.grad`; `clip_grad_norm_` and `clip_grad_value_`; "
            "`scale`, `unscale_` and `step` of `GradScaler`",
            "average the gradients before the script looks at them",
            "script.libraries.torch:_watch_gradients",
        ),
        Patch(
            "`optimizer_step` and `on_train_end` of Lightning's strategy",
            "end with one average of the weights",
            "script.libraries.lightning:on_train_start script.libraries.lightning:on_train_end",
        ),
        Patch(
            "the script's handlers of signals to stop",
            "tell a preempted machine from a finished one",
            "script.join_mode.progress.reporter:_wrap_signal_handlers",
        ),
        Patch(
            "the default handlers of SIGINT, SIGTERM and SIGHUP",
            "store the state of synchronous steps",
            "script.join_mode.synchronous.interrupt:_signal_arrives",
        ),
        Patch(
            "while a script catches up: `open`; the writers of torch, TorchScript, `torch.export`, "
            "safetensors, h5py, Parquet and OpenCV; the functions of `os` and `shutil` that "
            "create, rename or remove; `write` of `sys.stdout` and `sys.stderr`; "
            "the metrics of TensorBoard, W&B and MLflow",
            "hold back false checkpoints and metrics, also under `tw.connect`",
            "sync.common.held_output:_patch sync.common.held_output:_mark_printed_lines",
        ),
        Patch(
            "in a job of `--hosts`: `distributed_c10d.rendezvous`",
            "names a host that is late",
            "script.ddp_mode.arrivals:__init__",
        ),
        Patch(
            "in a job of `--hosts`: `num_nodes`, `devices` and the automatic strategy of "
            "Lightning's `Trainer`",
            "use all ranks of the job",
            "script.libraries.lightning:span_machines",
        ),
        Patch(
            "on a machine of `--hosts`, and in `thinwire plan`: `wandb.init`, MLflow's choice of a "
            "server, the uploads of `huggingface_hub`, and `push_to_hub` of transformers; those "
            "uploads also on a late machine",
            "leave reports and uploads to the user's own machine, or to an earlier one",
            "script.libraries.trackers:silence_wandb script.libraries.trackers:silence_mlflow "
            "script.libraries.trackers:skip_hub_uploads "
            "script.libraries.trackers:skip_model_pushes",
        ),
        Patch(
            "DeepSpeed's setup, step, gathering, saving and loading; its loader's length",
            "run rounds, and save the global model",
            "base.private_apis.deepspeed:around script.libraries.deepspeed.engine:take_step "
            "script.libraries.deepspeed.stand_in:_probe_behaviour",
        ),
    ],
    "the DDP hook or rounds, with subgroups": [
        Patch(
            "the length of `distributed_c10d._pg_names`",
            "keeps thinwire's groups out of the names that torch gives to the script's",
            "base.private_apis.torch:make_group",
        ),
    ],
    "any rounds": [
        Patch(
            "`ProcessGroup`'s sending methods",
            "count bytes; let a waiting rank join a round",
            "base.private_apis.torch:_replace_sending",
        ),
        Patch(
            "`dedup_save_plans` of `torch.distributed.checkpoint`",
            "saves one worker's optimizer state",
            "base.private_apis.torch:save_duplicates_of_one_rank",
        ),
        Patch(
            "the model's `_compiled_call_impl`, `nn.Module.__annotations__`",
            "notice evaluations",
            "base.private_apis.torch:__init__ base.private_apis.torch:start "
            "base.private_apis.torch:stop",
        ),
        Patch(
            "the optimizer's `train`, `eval` and hook tables",
            "follow its modes and steps",
            "local_steps.runtime.modes:__init__ base.private_apis.torch:allow_hooks "
            "local_steps.runtime.modes:detach",
        ),
        Patch(
            "the default group's `bound_device_id`, briefly",
            "lets some ranks make a group",
            "base.private_apis.torch:make_group",
        ),
        Patch(
            "the handler of SIGINT, briefly",
            "applies a round whole",
            "algorithm.in_place:uninterrupted",
        ),
        Patch(
            "a fused optimizer's `grad_scale`, `found_inf`",
            "pass on what a `GradScaler` has found",
            "local_steps.optimizer:_inner_step",
        ),
        Patch(
            "TCP keepalive on torch's sockets",
            "keeps idle connections open",
            "base.platforms.linux:send_probes",
        ),
        Patch(
            "Numba's cache of thinwire's kernels",
            "loads them sooner",
            "base.private_apis.numba:set_cache",
        ),
    ],
    "all but `LocalSGD` and `join`": [
        Patch(
            "the DDP wrapper's `forward`, `join_hook` and flags",
            "keep gradients inside the worker",
            "trainers.wrapper:_silence trainers.site_ddp:put_inside trainers.attach:_wrapped_later",
        ),
        Patch(
            "`Join.__enter__`, `__exit__`",
            "allow uneven inputs",
            "trainers.site_join:_watch_blocks",
        ),
        Patch(
            "the optimizer's flags for `GradScaler`",
            "count steps that overflow",
            "base.private_apis.torch:set_handles_scaling trainers.hooked:_unscale",
        ),
        Patch(
            "a wrapping optimizer's `step`, `train`, `eval`",
            "include its step in the local step",
            "trainers.hooked:_follow_wrappers",
        ),
    ],
    "Hugging Face": [
        Patch(
            "the trainer's `training_step`, `evaluate`, `predict`, `log`, saving",
            "use the global model",
            "trainers.huggingface.callback:_wrap_methods trainers.huggingface.callback:_wrap "
            "trainers.huggingface.callback:_save",
        ),
        Patch(
            "its `train`, `get_batch_samples`, step counts",
            "resume with the others",
            "trainers.huggingface.checkpoints:train_together "
            "trainers.huggingface.callback:on_train_begin trainers.huggingface.pace:skip "
            "base.private_apis.transformers:count_as_logged",
        ),
        Patch(
            "its `_wrap_model`, `compute_loss`, gathers, token counts; Accelerate's DDP handler "
            "and `dispatch_batches`",
            "send less, and name waits",
            "base.private_apis.transformers:around_wrap_model "
            "trainers.huggingface.callback:prepare "
            "trainers.huggingface.traffic:_wrap_at_home "
            "trainers.huggingface.traffic:compute_loss trainers.huggingface.traffic:count_tokens "
            "trainers.huggingface.traffic:name_waits trainers.start:skip_broadcast "
            "trainers.start:without_broadcast",
        ),
    ],
    "Lightning": [
        Patch(
            "checkpoint loading, step counts, SIGTERM's handler",
            "resume and stop together",
            "base.private_apis.lightning:around_restore base.private_apis.lightning:__init__ "
            "base.private_apis.lightning:restore base.private_apis.lightning:stop_trainer "
            "trainers.lightning.pace:_take_over trainers.lightning.pace:skip "
            "trainers.lightning.pace:end",
        ),
        Patch(
            "`_sync_module_states`",
            "sends only tensors that differ",
            "trainers.lightning.strategy:setup",
        ),
        Patch(
            "an average's `update_parameters`, the list of callbacks",
            "use the global model",
            "trainers.lightning.averages:follow trainers.lightning.averages:release "
            "trainers.lightning.strategy:_end_fit",
        ),
    ],
    "`tw.connect` with a listener": [
        Patch(
            "signal handlers",
            "end the step, and store the state",
            "sync.common.interrupts:install sync.common.interrupts:remove "
            "sync.common.interrupts:_receive",
        ),
    ],
    "`Snapshots`": [
        Patch(
            "signal handlers",
            "save before the end",
            "snapshots.background:heed snapshots.background:unheed",
        ),
    ],
    "a `Quorum`": [
        Patch(
            "torchft's `_executor`, `_create_pg`",
            "let a worker exit, and choose its address",
            "base.private_apis.torchft:set_executor base.private_apis.torchft:gloo_at",
        ),
    ],
}
"""The patches, by what a program must use to get them."""
