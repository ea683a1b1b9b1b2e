"""Builds the configured reward: a Python function, a server, or a weighted sum of these.

The client of servers is imported when one is configured: it takes half a second, and packages that a host without
servers can do without.
"""

from collections.abc import Collection
from itertools import product
from typing import TYPE_CHECKING

from omegaconf import DictConfig
from pytorch_lightning.utilities import rank_zero_only

from nemo_aligner.data.nlp.data_files import first_scored_records
from nemo_aligner.distributed.agreement import is_replica_source
from nemo_aligner.errors import ConfigError
from nemo_aligner.rewards.python_reward import PythonRewardModel
from nemo_aligner.rewards.settings import RemoteSettings
from nemo_aligner.rewards.sources import ONLY, RewardSource, reward_sources
from nemo_aligner.rewards.trial import Begun, Tokenize, check_references, take_tried, try_for_run
from nemo_aligner.rewards.weighted_sum import WeightedSum

if TYPE_CHECKING:
    from nemo_aligner.rewards.remote_reward import RemoteGPTRMClient

# An unreachable server is reported after this long, whether or not the run keeps waiting for it.
PROBE_S = 5.0
# Of each file, for a user's function: a later prompt without a key that it needs stops the run when it is scored.
NUM_CHECKED_RECORDS = 1000


def build_reward(cfg: DictConfig, tokenizer) -> "PythonRewardModel | RemoteGPTRMClient | WeightedSum":
    """Connect to servers, load functions. Collective over all ranks."""
    sources = reward_sources(cfg)
    end_strings = cfg.model.rs.sampling_params.end_strings
    if "" in sources:
        return _build(sources[""], tokenizer, end_strings)
    return WeightedSum(
        {name: (source.weight, _build(source, tokenizer, end_strings)) for name, source in sources.items()}
    )


def _build(source: RewardSource, tokenizer, end_strings) -> "PythonRewardModel | RemoteGPTRMClient":
    if source.target is None:
        from nemo_aligner.rewards.remote_reward import RemoteGPTRMClient

        return RemoteGPTRMClient(source.remote_rm)
    functions = [take_tried(source)]
    if is_replica_source():
        functions += [source.start() for _ in range(1, source.num_workers)]
    else:
        functions[0].close()  # this rank scores nothing
    return PythonRewardModel(functions, tokenizer, end_strings)


def check_reward_config(cfg: DictConfig, tokenize: Tokenize, begun: Begun | None = None) -> list[str]:
    """Refuse rewards that cannot work: try functions and probe servers; returns warnings.

    Raises:
        ConfigError: one line with the key and the fix.
    """
    sources = reward_sources(cfg).values()
    warnings = _check_functions(sources, cfg.model.data, tokenize, begun)
    for source in sources:
        if source.target is not None:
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


def _check_functions(
    sources: Collection[RewardSource], data: DictConfig, tokenize: Tokenize, begun: Begun | None
) -> list[str]:
    """Raise if one of the functions cannot score the first prompts; otherwise return warnings."""
    if all(source.target is None for source in sources):
        return []
    records = list(first_scored_records(data, NUM_CHECKED_RECORDS))

    functions = try_for_run(sources, records, tokenize, begun)
    check_references(functions, first_scored_records(data, None), len(sources))
    hidden = {}
    for (where, record), (name, function) in product(records, functions.items()):
        for key in function.signature.hidden_keys(record):
            hidden.setdefault((name, key), where)
    return [
        f"{name}: the function does not see the prompts' key {key!r} ({where}), because the trainer or kwargs sets its "
        "argument of that name"
        for (name, key), where in hidden.items()
    ]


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
