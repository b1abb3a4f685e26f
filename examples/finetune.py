"""LoRA with a Trainer, for one machine; docs/getting-started/fine-tune-with-lora.md uses two."""

import argparse
from pydoc_data.topics import topics

import torch
from peft import LoraConfig, get_peft_model
from transformers import AutoModelForCausalLM, AutoTokenizer, Trainer, TrainingArguments, set_seed
from transformers.trainer_utils import get_last_checkpoint

TOKENS = 64
HELD_OUT = 32

parser = argparse.ArgumentParser()
parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-135M")
parser.add_argument("--samples", type=int, default=192, help="windows of text in the epoch")
parser.add_argument("--accumulation", type=int, default=2, help="windows in a step")
parser.add_argument("--seed", type=int, default=0)


def windows_of_text(model: str) -> list[dict[str, torch.Tensor]]:
    # Topics repeat each other's paragraphs; a repeated one would be both learned and held out.
    paragraphs = dict.fromkeys(p for _, text in sorted(topics.items()) for p in text.split("\n\n"))
    tokens = AutoTokenizer.from_pretrained(model)("\n\n".join(paragraphs), verbose=False)
    windows = torch.tensor(tokens["input_ids"]).unfold(0, TOKENS, TOKENS)
    order = torch.randperm(len(windows), generator=torch.Generator().manual_seed(0))
    return [{"input_ids": window, "labels": window} for window in windows[order]]


def make_trainer(given: argparse.Namespace) -> Trainer:
    set_seed(given.seed)
    base = AutoModelForCausalLM.from_pretrained(given.model).float()
    lora = LoraConfig(r=8, target_modules="all-linear", task_type="CAUSAL_LM")
    model = get_peft_model(base, lora)
    model.print_trainable_parameters()
    arguments = TrainingArguments(
        output_dir="out",
        num_train_epochs=1,
        per_device_train_batch_size=1,
        gradient_accumulation_steps=given.accumulation,
        learning_rate=1e-3,
        warmup_steps=4,
        save_steps=16,
        save_total_limit=2,
        seed=given.seed,
        use_cpu=not torch.cuda.is_available(),
        ddp_find_unused_parameters=False,
        disable_tqdm=True,
        report_to=[],
    )
    windows = windows_of_text(given.model)
    training = windows[HELD_OUT : HELD_OUT + given.samples]
    return Trainer(model, arguments, train_dataset=training, eval_dataset=windows[:HELD_OUT])


if __name__ == "__main__":
    trainer = make_trainer(parser.parse_args())
    trainer.train(resume_from_checkpoint=get_last_checkpoint("out"))
    trainer.save_model("out/adapter")
    print(f"held-out loss {trainer.evaluate()['eval_loss']:.4f}")
