"""Reads the keys of Hydra's `key=value` overrides."""

from collections.abc import Sequence

from hydra.core.override_parser.overrides_parser import OverridesParser

from nemo_aligner.common.settings import leaves


def keys_of(overrides: Sequence[str]) -> list[str]:
    """Return the dotted keys that these overrides set."""
    parsed = OverridesParser.create().parse_overrides(list(overrides))
    parsed = [each for each in parsed if not each.is_delete()]
    return list(dict.fromkeys(key for each in parsed for key, _ in leaves(each.value(), each.key_or_group)))
