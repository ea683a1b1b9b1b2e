"""Rejects a text in place of a number, before anything is computed from the settings."""

import contextlib
import functools
from typing import Annotated, Any, get_args, get_origin

from omegaconf.errors import OmegaConfBaseException

from nemo_aligner.common.settings import declared_types, value_at
from nemo_aligner.configuration.draft import Draft
from nemo_aligner.configuration.settings import RunSettings
from nemo_aligner.errors import ConfigError


def check_numbers(draft: Draft) -> None:
    """Raise ConfigError if a setting that can only be a number is a text, as it is in quotes or from `oc.env`."""
    for key in _numeric_keys():
        with contextlib.suppress(OmegaConfBaseException):  # it refers to a value that is chosen later
            if isinstance(value := value_at(draft.values, key), str):
                raise ConfigError(
                    f"{key}={value!r} must be a number, but is a text; write it without quotes and with a decimal "
                    "point, and a variable as ${oc.decode:${oc.env:NAME}}"
                )


@functools.cache
def _numeric_keys() -> list[str]:
    return [key for key, annotation in declared_types(RunSettings) if _is_numeric(annotation)]


def _is_numeric(annotation: Any) -> bool:
    if get_origin(annotation) is Annotated:
        return _is_numeric(get_args(annotation)[0])
    options = [option for option in get_args(annotation) if option is not type(None)]
    if options and get_origin(annotation) not in (list, dict, tuple):
        return all(map(_is_numeric, options))
    return annotation in (int, float)
