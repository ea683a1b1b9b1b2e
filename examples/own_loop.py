"""Rejection sampling with LoRA in a loop of your own; see docs/guides/own_loop.md. Settings follow as key=value."""

import json
from pathlib import Path

import torch
from nemo.collections.nlp.parts.nlp_overrides import NLPDDPStrategy
from nemo.collections.nlp.parts.peft_config import LoraPEFTConfig
from omegaconf import OmegaConf
from pytorch_lightning import Trainer
from torch.nn.utils.rnn import pad_sequence

import nemo_aligner
from nemo_aligner.models.nlp.gpt.megatron_gpt_rs_actor import MegatronGPTRSModel
from nemo_aligner.utils.ppo_utils import create_mask
from nemo_aligner.utils.train_utils import clip_gradients
from nemo_aligner.utils.utils import load_and_override_model_config, load_from_nemo

SETTINGS = """
archive: base.nemo
data: examples/orders
max_steps: 8
seed: 1
model:  # on top of the archive's own config
  rs: {length_params: {max_length: 32}}
  optim: {name: adamw, lr: 5.0e-4}
  peft: {peft_scheme: lora, lora_tuning: {target_modules: [all], adapter_dim: 16}}
"""


def restore(cfg):
    trainer = Trainer(strategy=NLPDDPStrategy(), devices=1, logger=False)
    model_cfg = load_and_override_model_config(cfg.archive, cfg.model)
    return load_from_nemo(MegatronGPTRSModel, model_cfg, trainer, restore_path=cfg.archive)


def sample(model, rows, n):
    """Return a batch with n responses to each row, and their rewards [rows, n]."""
    template = model.tokenizer.tokenizer.apply_chat_template
    prompts = [template(row["messages"], add_generation_prompt=True)["input_ids"] for row in rows for _ in range(n)]
    text = pad_sequence(list(map(torch.tensor, prompts)), batch_first=True, padding_value=model.tokenizer.eos_id)
    model.prepare_for_inference()
    batch = model.infer({"text": text, "length": torch.tensor(list(map(len, prompts)))})
    model.finish_inference()
    spans = zip(batch["response_tokens"], batch["prompt_lengths"], batch["response_lengths"], strict=True)
    answers = [model.tokenizer.ids_to_text(tokens[start:end].tolist()) for tokens, start, end in spans]
    rewards = [answer == json.dumps(rows[number // n]["order"]) for number, answer in enumerate(answers)]
    return batch, torch.tensor(rewards).float().view(len(rows), n)


def train_step(model, optimizer, rows, n=4):
    batch, rewards = sample(model, rows, n)
    best = rewards.max(dim=1)  # keep the first right response to each prompt that has one
    kept = (torch.arange(len(rows)) * n + best.indices)[best.values == 1]
    batch = {name: column[kept] for name, column in batch.items()}
    batch["mask"] = create_mask(batch["response_tokens"][:, 1:], batch["prompt_lengths"], batch["response_lengths"])
    model.prepare_for_training()
    optimizer.zero_grad()
    model.prepare_for_training_step()
    loss, _ = model.get_loss_and_metrics(batch, forward_only=False)
    model.finish_training_step()
    clip_gradients(model, 1.0)
    optimizer.step()
    model.finish_training()
    return f"reward {rewards.mean():.2f}, kept {len(kept)}, loss {loss:.3f}"


def main():
    cfg = OmegaConf.create(SETTINGS)
    cfg.merge_with_cli()
    nemo_aligner.log_to_file("own_loop.log")
    torch.manual_seed(cfg.seed)
    files = (Path(cfg.data, name).read_text() for name in ("train.jsonl", "validation.jsonl"))
    train, validation = ([json.loads(line) for line in text.splitlines()] for text in files)
    model = restore(cfg)
    model.add_adapter(LoraPEFTConfig(model.cfg))
    optimizer = model.get_optimizer()

    before = sample(model, validation, n=4)[1].mean(dim=1)
    for step in range(cfg.max_steps):
        rows = [train[(16 * step + number) % len(train)] for number in range(16)]
        print(f"step {step + 1}: {train_step(model, optimizer, rows)}", flush=True)
    after = sample(model, validation, n=4)[1].mean(dim=1)
    error = (after - before).std() / len(validation) ** 0.5
    print(f"validation reward: {before.mean():.2f} -> {after.mean():.2f} (standard error of the change: {error:.2f})")

    model.save_to("adapters.nemo")
    restored = restore(cfg)
    restored.load_adapters("adapters.nemo")
    model.cfg.rs.sampling_params.use_greedy = restored.cfg.rs.sampling_params.use_greedy = True
    answers = [sample(each, validation, n=1)[0]["response_tokens"] for each in (model, restored)]
    print("the restored model gives the same greedy answers:", torch.equal(*answers))


if __name__ == "__main__":
    main()
