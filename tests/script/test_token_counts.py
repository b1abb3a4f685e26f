"""A trainer's count of tokens covers the whole step, although a machine computes only a part."""

import re
from pathlib import Path

import pytest

from tests.script.test_synchronous import ended, machines, run  # noqa: F401

pytestmark = pytest.mark.network
STEPS, BATCH = 8, 8
LENGTHS = [3 + n * n % 11 for n in range(STEPS * BATCH)]
SCRIPT = f"""
import sys, torch
from datasets import Dataset
from tokenizers import Tokenizer, models
from transformers import LlamaConfig, LlamaForCausalLM, PreTrainedTokenizerFast
from trl import SFTConfig, SFTTrainer

torch.manual_seed(0)
words = Tokenizer(models.WordLevel({{str(n): n for n in range(16)}}, "0"))
tokenizer = PreTrainedTokenizerFast(tokenizer_object=words, eos_token="1", pad_token="0")
model = LlamaForCausalLM(LlamaConfig(
    vocab_size=16, hidden_size=16, intermediate_size=16, num_hidden_layers=1, num_attention_heads=2
))
rows = Dataset.from_dict({{"input_ids": [torch.randint(2, 16, (n,)).tolist() for n in {LENGTHS}]}})
options = SFTConfig(
    sys.argv[2], max_steps={STEPS}, per_device_train_batch_size={BATCH}, logging_steps={STEPS},
    save_strategy="no", report_to=[], use_cpu=True, bf16=False, gradient_checkpointing=False,
    include_num_input_tokens_seen="non_padding" if "input" in sys.argv[1] else "no",
)
trainer = SFTTrainer(model, options, train_dataset=rows, processing_class=tokenizer)
trainer.train()
print("counted", int(trainer.state.log_history[0][sys.argv[1]]))
"""


@pytest.mark.in_ci("num_tokens")
@pytest.mark.parametrize("name", ["num_tokens", "num_input_tokens_seen"])
def test_two_machines_count_the_tokens_of_one(run, name):  # noqa: F811
    pytest.importorskip("trl")
    Path("train.py").write_text(SCRIPT)
    run.style = name
    outputs, logs = ended(run.listen("--machines 2 --speed 1"), run.join("--speed 1"))
    assert "the machines split" in logs[0], logs
    assert re.findall(r"counted (\d+)", outputs[0]) == [str(sum(LENGTHS))], logs
