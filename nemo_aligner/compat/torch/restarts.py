"""Keeps the store keys of a restarted job apart from the keys of its earlier launches.

torchrun keeps its store when it restarts the workers (`--max-restarts`), but `init_process_group` assumes a new one. A
rank can then read the address that another had before the restart, and fails to connect.
Removal: with a torch that gives each restart a store or a prefix of its own; 2.13 does not.
"""

import contextlib
import functools
import os
from collections.abc import Iterator
from typing import Any

import torch.distributed as dist

_token: str | None = None


def name_this_start(token: str) -> None:
    """Store `token` as the name of this launch of the job, which prefixes its keys in torch's distributed store.

    All hosts have agreed on the token. Their restart counts cannot serve as the name, as they can differ.
    """
    global _token
    _token = token


def name_of_start() -> str:
    """Return a name for this launch of the job, which all ranks share and which differs after each restart by torchrun.

    The name is "0" unless torchrun keeps its distributed store across restarts.
    """
    if not _is_store_kept():
        return "0"
    return _token or os.environ.get("TORCHELASTIC_RESTART_COUNT", "0")


@contextlib.contextmanager
def without_stale_keys() -> Iterator[None]:
    """Make `init_process_group` prefix its store keys with a name unique to this launch of the job, within the context.

    After a restart by torchrun, the ranks then do not read the keys of an earlier launch. Nothing changes unless
    torchrun keeps its store, and the job either runs on one host or its hosts have agreed on a name.
    """
    original = dist.init_process_group

    @functools.wraps(original)
    def with_prefix(*args: Any, **options: Any) -> None:
        store = dist.TCPStore(os.environ["MASTER_ADDR"], int(os.environ["MASTER_PORT"]), timeout=options["timeout"])
        original(*args, store=dist.PrefixStore(name_of_start(), store), **options)

    is_on_one_host = os.environ.get("LOCAL_WORLD_SIZE") == os.environ.get("WORLD_SIZE")
    if _is_store_kept() and (_token or is_on_one_host):
        dist.init_process_group = with_prefix
    try:
        yield
    finally:
        dist.init_process_group = original


def _is_store_kept() -> bool:
    return os.environ.get("TORCHELASTIC_USE_AGENT_STORE") == "True"
