"""Iterative DPO with LoRA; see docs/guides/own_loss.md. Run it again to resume. Settings follow as key=value."""

import pandas as pd
import torch
from omegaconf import DictConfig, OmegaConf

import nemo_aligner

DEFAULTS = {"model": "HuggingFaceTB/SmolLM2-135M-Instruct", "data": "examples/orders", "max_steps": 8}
LORA = ["model.peft.peft_scheme=lora", "model.peft.lora_tuning.target_modules=[all]", "model.optim.lr=2e-4"]


def main(cfg: DictConfig) -> None:
    train = pd.read_json(f"{cfg.data}/train.jsonl", lines=True)
    validation = pd.read_json(f"{cfg.data}/validation.jsonl", lines=True)
    torch.manual_seed(1)
    policy = nemo_aligner.load_policy(cfg.model, *LORA, "model.rs.length_params.max_length=32")
    grade = nemo_aligner.load_reward(f"{cfg.data}/reward.py:is_right")
    optimizer = policy.get_optimizer()
    scheduler = torch.optim.lr_scheduler.LinearLR(optimizer, 1.0, 0.1, total_iters=cfg.max_steps)

    def mean_rewards(groups: list) -> torch.Tensor:
        return policy.as_batch(groups)["rewards"].view(len(groups), -1).mean(dim=1)

    before = mean_rewards(grade(policy.sample(validation, n=4, seed=0)))
    for step in range(policy.load_checkpoint("dpo_checkpoint", scheduler=scheduler), cfg.max_steps):
        groups = grade(policy.sample(train.sample(16, replace=True, random_state=step), n=4))
        ranked = [sorted(group, key=lambda rollout: rollout.reward) for group in groups]
        pairs = [(group[-1], group[0]) for group in ranked if group[-1].reward > group[0].reward]
        log_ratios = policy.token_logprobs(pairs, grad=True) - policy.token_logprobs(pairs, adapters=False)
        best, worst = log_ratios.sum(dim=1).view(len(pairs), 2).unbind(dim=1)
        loss = -torch.nn.functional.logsigmoid(0.5 * (best - worst)).mean()
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        scheduler.step()
        policy.save_checkpoint("dpo_checkpoint", step + 1, scheduler=scheduler)
        print(f"step {step + 1}: reward {mean_rewards(groups).mean():.2f}, {len(pairs)} pairs, loss {loss:.3f}")
    after = mean_rewards(grade(policy.sample(validation, n=4, seed=0)))
    error = (after - before).std() / len(validation) ** 0.5
    print(f"validation reward: {before.mean():.2f} -> {after.mean():.2f} (standard error of the change: {error:.2f})")
    policy.save_pretrained("dpo_model")


if __name__ == "__main__":
    main(OmegaConf.merge(DEFAULTS, OmegaConf.from_cli()))
