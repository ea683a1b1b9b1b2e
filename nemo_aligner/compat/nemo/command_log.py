"""NeMo's `exp_manager` copies the whole command line into `cmd-args.log`, with any secret that is in it.

Removal: with a NeMo that can leave that file out.
"""

import sys
from collections.abc import Callable, Iterable, Sequence


def log_only(shown: Callable[[Sequence[str]], Iterable[str]]) -> None:
    """Have the file get what `shown` makes of the command's words. `exp_manager` uses `sys` for nothing else."""
    from nemo.utils import exp_manager

    class Command:
        @property
        def argv(self) -> list[str]:
            return list(shown(sys.argv))

    exp_manager.sys = Command()
