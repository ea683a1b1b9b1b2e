"""Builds the configured reward: a Python function, a server, or a weighted sum of these.

The client of servers is imported when one is configured: it takes half a second, and packages that a host without
servers can do without.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING

from omegaconf import DictConfig

from nemo_aligner.data.settings import saved_schema
from nemo_aligner.distributed.agreement import is_replica_source
from nemo_aligner.errors import ConfigError
from nemo_aligner.rewards.functions.instances import start_processes
from nemo_aligner.rewards.functions.process import FunctionProcess
from nemo_aligner.rewards.functions.scorer import PythonRewardModel
from nemo_aligner.rewards.schema_gate import SchemaGate
from nemo_aligner.rewards.scorer import Scorer
from nemo_aligner.rewards.settings import RemoteSettings
from nemo_aligner.rewards.sources import ONLY, RewardSource, name_of, reward_sources
from nemo_aligner.rewards.weighted_sum import WeightedSum

if TYPE_CHECKING:
    from nemo_aligner.rewards.reward_models.client import RemoteGPTRMClient

# An unreachable server is reported after this long, whether or not the run keeps waiting for it.
PROBE_S = 5.0


def build_reward(
    cfg: DictConfig,
    tokenizer,
    sources: Mapping[str, RewardSource] | None = None,
    start: Callable[[RewardSource], FunctionProcess] = RewardSource.start,
) -> Scorer:
    """Connect to servers, load functions. Collective over all ranks.

    Args:
        sources: by default, those that `cfg` names.
        start: returns the first process of a function, such as one that has already been tried.
    """
    sources = reward_sources(cfg) if sources is None else sources

    def processes_of(source: RewardSource) -> list[FunctionProcess]:
        first = start(source)
        if is_replica_source():
            return [first, *start_processes(source.start, source.num_workers - 1)]
        first.close()  # this rank scores nothing
        return [first]

    return build_scorer(
        sources, processes_of, tokenizer, cfg.model.rs.sampling_params.end_strings, saved_schema(cfg.model.data)
    )


def build_scorer(
    sources: Mapping[str, RewardSource],
    processes_of: Callable[[RewardSource], list[FunctionProcess]],
    tokenizer: object = None,
    end_strings: Sequence[str] = (),
    schema: str = "",
) -> Scorer:
    """The reward of every command: the weighted sum of the sources, or a single one named "" with the weight 1.

    Args:
        processes_of: starts the workers of a function. Closing the result ends them.
        tokenizer: the policy's; None if the rollouts come with their text.
        schema: the JSON Schema that answers must satisfy, as text; see `SchemaGate`.
    """

    def build(source: RewardSource) -> "PythonRewardModel | RemoteGPTRMClient":
        if source.target is not None:
            return PythonRewardModel(processes_of(source), tokenizer, end_strings)
        from nemo_aligner.rewards.reward_models.client import RemoteGPTRMClient

        assert source.remote_rm is not None
        return RemoteGPTRMClient(source.remote_rm)

    rewards = {name: build(source) for name, source in sources.items()}
    if "" in sources and sources[""].weight == 1:
        scorer: Scorer = rewards[""]
    else:
        terms = {name or name_of(each): (each.weight, rewards[name]) for name, each in sources.items()}
        scorer = WeightedSum(terms)
    return SchemaGate(scorer, schema, tokenizer, end_strings) if schema else scorer


def check_reward_servers(cfg: DictConfig) -> list[str]:
    """Probe the configured reward servers; returns warnings.

    Raises:
        ConfigError: if a server is unreachable and the run would not wait for it.
    """
    from pytorch_lightning.utilities import rank_zero_only  # slow to import, and `score` does without it

    sources, warnings = reward_sources(cfg).values(), []
    for source in sources:
        if source.target is not None or source.remote_rm is None:
            continue
        width, longest = source.remote_rm.get("pad_to_length"), cfg.model.data.seq_length
        if width is not None and width < longest:
            warnings.append(
                f"{source.remote_key}.pad_to_length={width} is less than model.data.seq_length={longest}: a longer "
                "rollout will stop the run"
            )
    if rank_zero_only.rank == 0:
        for source in sources:
            if source.target is None:
                warnings.extend(_ask_for_server(source))
    return warnings


def _ask_for_server(source: RewardSource) -> list[str]:
    """Raise if the server is unreachable and the run would not wait for it; otherwise return warnings."""
    from nemo_aligner.servers.http_communicator import HTTPCommunicator, not_there

    remote = RemoteSettings.of(source.remote_rm, source.remote_key)
    key, server, patience = source.remote_key, remote.reward_model, remote.wait_for_server_s
    waited = min(patience, PROBE_S)
    if HTTPCommunicator.is_ready(server.name, server.ip, server.port, waited):
        return []
    line = not_there(server.name, server.ip, server.port, waited, key)
    if source.key == ONLY:  # where a forgotten function is a likelier mistake than an absent server
        line = (
            "model.rs.reward.target is not set: set it to a Python function, such as rewards.py:reward, or have a "
            f"server: {line}"
        )
    if patience <= PROBE_S:
        raise ConfigError(f"{line}; {key}.wait_for_server_s lets the run wait for longer")
    return [f"{line}; waiting for up to {patience:.0f} s more once the policy is loaded"]
