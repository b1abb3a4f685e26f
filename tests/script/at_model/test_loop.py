"""The source of a loop shows whether it could tell a part from a whole batch."""

import linecache
from argparse import Namespace

import pytest

from thinwire.script.join_mode.split.at_model.conditions import place_of_optional_term
from thinwire.script.join_mode.split.at_model.loop import why_loop_looks, why_step_looks

SCRIPT = """
def keep(values):
    kept.append(values)

def loss_of(x, y):
    return F.cross_entropy(model(x), y)

def train():
    total = seen = 0
    for step, (x, y) in enumerate(loader):
        out = model(x.to(device).view(x.size(0), -1))
        loss = F.cross_entropy(out, y)
        {}
        loss.backward()
        optimizer.step()
train()
"""
BLIND = [
    "pass",
    "total += loss.item()",
    "print(step, loss.item())",
    "if torch.isnan(loss): continue",
    "loss = loss_of(x, y) / accumulation",
    "loss += 0.1 * out.square().mean()",
    "meter.update(loss.item(), x.size(0))",
    "meter.update(loss.item(), len(x)); print(meter.sum / meter.count)",
    "print(len(x) / (time.time() - start))",
    "seen += len(x); print(seen / elapsed)",
    "if args.save_images and step: save_image(x)",
    "print(len(x), y.tolist()); keep(y.tolist())",
    "labels.extend(y.tolist()); json.dump({'labels': labels}, file); labels.clear()",
    "if MODE == 'debug': keep(out)",
    "optimizer.step(lambda: loss_of(x, y).backward())",
    "x = x + 0.1 * torch.randn_like(x)",
    "out = x + out if x.shape == out.shape else out",
    "if step % 10 == 0: print(len(x), y.tolist(), loss.item())",
    "if step % 10 == 0: speed = len(x) / elapsed",
    "if step > 10: loss = loss / 2",
    "if teacher is not None: loss = loss + distance(out, teacher(x))",
    "if WEIGHT > 0 and args.weight > 0: loss = loss + distance(out, y)",
    "mean = loss.item(); best = mean if mean < best else best",
    "if step % 9 == 0:\n            for x, y in held_out: score = criterion(model(x), y)",
    "if mixup is not None: x, y = mixup(x, y)",
    "x = x.half() if x.dim() == 4 else x",
]
KEEPS = [
    "total += loss.item() * len(x)",
    "total += (out.argmax(1) == y).sum().item()",
    "total = total + (out.argmax(1) == y).sum()",
    "seen += x.numel(); rate = schedule(seen)",
    "meter.update(loss.item(), len(x)); print(meter.sum / SIZE)",
    "sizes.append(len(x)); rate = schedule(sum(sizes))",
    "labels.extend(y.tolist()); print(Counter(labels))",
    "labels.extend(y.tolist()); print(len(set(labels)))",
    "labels.append(y.tolist()); sampler.prefer(labels)",
    "labels.extend(y.tolist()); score = weights_of(y=labels)",
    "history['labels'].extend(y.tolist())",
    "total = max(total, out.max().item())",
    "step % 9 or metric.update(out, y)",
    "targets[y] = out.detach()",
    "predictions.extend(out.argmax(1).tolist())",
    "metric.update(out, y)",
    "if MODE != 'debug': metric.update(out, y)",
    "if step == 500: metric.update(out, y)",
    "frequencies.update(y.tolist())",
    "y = out.argmax(1); print(y.tolist())",
    "keep(out.detach())",
]
WITHIN_A_BATCH = [
    "if len(x) < 32: continue",
    "if x.shape != state.shape: continue",
    "loss = F.cross_entropy(out, y, weight=1 / y.bincount())",
    "loss = F.cross_entropy(out - out.mean(0), y)",
    "print(step * len(x))",
    "loss = loss + (out[y == 1].mean() if (y == 1).any() else 0)",
    "if step > 10: loss = loss + distance(out, y)",
    "loss = loss + (distance(out, y) if step % 4 else 0)",
    "if step > 10: loss += info_nce(out)",
    "term = pair_loss(out); loss = loss + (term if step > 10 else 0)",
    "x, y = augment(x, y)",
    "if random.random() < 0.5: x, y = mixup(x, y)",
    "loss = criterion(out, y, torch.tensor(class_weights(y.cpu().numpy())))",
    "loss = criterion(out, y, torch.tensor(class_weights(y.tolist())))",
]


def reason_for(line, file, script=SCRIPT, **options):
    class Loader:
        def __iter__(self):
            self.reason = why_loop_looks(**options)
            return iter(())

    loader = Loader()
    file.write_text(script.format(line))
    linecache.checkcache(str(file))
    names = {"loader": loader, "args": Namespace(save_images=False), "MODE": "train"}
    names["__name__"] = "__main__"
    names["mixup"] = None
    names["augment"] = Namespace(transforms=[type("MixUp", (), {})()])
    exec(compile(file.read_text(), str(file), "exec"), names)
    return loader.reason


@pytest.mark.parametrize("line", BLIND)
def test_a_loop_whose_samples_only_become_a_loss_is_blind(line, tmp_path):
    assert reason_for(line, tmp_path / "train.py") == ""


@pytest.mark.parametrize("line", KEEPS + WITHIN_A_BATCH)
def test_the_line_that_looks_is_named(line, tmp_path):
    file = tmp_path / "train.py"
    number = 3 if line.startswith("keep") else 13
    assert reason_for(line, file).startswith(f"line {number} of {file} ")


@pytest.mark.parametrize("line", KEEPS + WITHIN_A_BATCH)
def test_whole_micro_batches_show_only_in_what_is_kept(line, tmp_path):
    reason = reason_for(line, tmp_path / "train.py", has_whole_batches=True)
    assert bool(reason) == (line in KEEPS)


def test_the_total_of_a_meter_shows_if_the_script_has_its_class(tmp_path):
    file = tmp_path / "train.py"
    with_meter = "class Meter:\n    def update(self, value, n): ...\nmeter = Meter()\ntrain()\n"
    script = SCRIPT.removesuffix("train()\n") + with_meter
    line = "meter.update(loss.item(), len(x)); print(meter.total / {})"
    assert reason_for(line.format("SIZE"), file, script).startswith(f"line 13 of {file} ")
    assert reason_for(line.format("meter.count"), file, script) == ""


STEPPING_GENERATOR = SCRIPT.replace(
    "step()\ntrain()", "step()\n        yield\n[0 for _ in train()]"
)
WRAPPED_LOADER = (
    SCRIPT.replace("enumerate(loader)", "enumerate(cycle())").removesuffix("train()\n")
    + "def cycle():\n    yield from loader\ntrain()\n"
)


@pytest.mark.parametrize("script", [STEPPING_GENERATOR, WRAPPED_LOADER], ids=["loop", "wrapper"])
def test_a_generator_of_the_script_is_read_like_any_function(script, tmp_path):
    file = tmp_path / "train.py"
    assert reason_for("total += loss.item()", file, script) == ""
    assert reason_for("metric.update(out, y)", file, script).startswith(f"line 13 of {file} ")


STEP = """
class Module:
    def training_step(self, batch, index):
        x, y = batch
        out = self(x)
        result = self.criterion(out, y)
        {}
        return result
"""


@pytest.mark.parametrize(
    ("line", "looks", "keeps"),
    [
        ("self.log('loss', result, batch_size=len(x))", False, False),
        ("if index == 0: print(index)", False, False),
        ("self.log('accuracy', (out.argmax(1) == y).float().mean())", True, False),
        ("self.accuracy.update(out, y)", True, True),
        ("self.tokens += x.numel()", True, True),
    ],
)
def test_the_step_that_a_user_gives_a_trainer_is_read_like_a_loop(line, looks, keeps, tmp_path):
    file = tmp_path / "train.py"
    file.write_text(STEP.format(line))
    names = {}
    exec(compile(file.read_text(), str(file), "exec"), names)
    steps = [(names["Module"]().training_step, 0)]
    assert why_step_looks(steps, has_whole_batches=False).startswith("line 7 ") == looks
    assert why_step_looks(steps, has_whole_batches=True).startswith("line 7 ") == keeps


CALLBACK = """
import lightning

class Counter(lightning.Callback):
    def on_train_batch_end(self, trainer, module, outputs, batch, index):
        {}
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("line", "looks"), [("self.loss = outputs['loss']", False), ("self.n += len(batch[0])", True)]
)
def test_a_callback_of_lightning_is_read_like_a_step(line, looks, tmp_path):
    lightning = pytest.importorskip("lightning")
    from thinwire.script.libraries.windows.lightning import loop_of

    file = tmp_path / "train.py"
    file.write_text(CALLBACK.format(line))
    names = {}
    exec(compile(file.read_text(), str(file), "exec"), names)
    trainer = lightning.Trainer(callbacks=names["Counter"](), accelerator="cpu", barebones=True)
    trainer.strategy.connect(lightning.LightningModule())
    assert loop_of(trainer, must_be_exact=True).why_looks.startswith("line 6 ") == looks


MODEL = """
from torch import nn

class Model(nn.Module):
    def __init__(self):
        super().__init__()
        self.steps = 0
        self.penalty_weight = 0.1

    def forward(self, x, y, is_regular=True, return_dict=None):
        loss = criterion(x, y)
        {}
        return loss

    def step_ends(self):
        self.steps += 1
"""


@pytest.mark.parametrize(
    ("line", "is_optional"),
    [
        ("if not return_dict: return (loss,)", False),
        ("if self.penalty_weight > 0: loss += self.penalty_weight * penalty(x)", False),
        ("if is_regular and y is not None: loss = loss + penalty(x)", False),
        ("if self.steps > 100: loss += penalty(x)", True),
        ("if (y > 3).any(): loss = loss + penalty(x[y > 3])", True),
        ("loss = loss + (penalty(x) if self.steps else 0)", True),
    ],
)
def test_a_term_that_a_model_adds_only_in_some_steps_is_found(line, is_optional, tmp_path):
    file = tmp_path / "model.py"
    file.write_text(MODEL.format(line))
    names = {"__name__": "model"}
    exec(compile(file.read_text(), str(file), "exec"), names)
    assert place_of_optional_term(names["Model"]()) == f"line 12 of {file}" * is_optional
