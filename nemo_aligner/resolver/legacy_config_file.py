"""Upgrades the YAML files that `megatron-rs train` saved in versions 0.4.0 and 0.5.0."""

from nemo_aligner.settings import value_at


def spell_out_rules(content: dict) -> None:
    """Write the reward defaults of version 0.4.0 or 0.5.0 into the `content` of a config file of that age, in place.

    The run then scores as it did. Each reward gets `sees` (whether it receives the reasoning or only the answer), and
    the environment gets `add_reward` (whether its `get_reward` is added to the rewards). Existing values are kept.
    """
    environment = value_at(content, "model.rs.environment")
    if not isinstance(environment, dict) or "reward_weight" not in environment or "add_reward" in environment:
        return
    is_saved = "num_at_once" in environment and "first_timeout_s" in environment
    is_of_0_5 = is_saved and value_at(content, "model.rs.generation.speculative_samples") is not None
    if is_of_0_5 or "automatic" not in content:
        environment["add_reward"] = "auto_0.5" if is_of_0_5 else True
    several = value_at(content, "model.rs.rewards")
    rewards = several.values() if isinstance(several, dict) else [value_at(content, "model.rs.reward")]
    for reward in (each for each in rewards if is_saved and value_at(each, "target")):
        reward.setdefault("sees", "auto_0.5" if is_of_0_5 else "full")
