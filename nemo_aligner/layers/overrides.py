"""The settings of single layers, given a model's config as archives have it; see `GPTConfig.layer_overrides`."""

from collections.abc import Iterable, Mapping
from typing import Any


def settings_of_layer(model: Mapping[str, Any], layer: int) -> Mapping[str, Any]:
    """Return the model's settings with the overrides of one layer applied. Layers are counted from 0."""
    overrides = model.get("layer_overrides")
    return {**model, **overrides[layer]} if overrides and overrides[layer] else model


def has_recurrent_layers(sublayers: Iterable[str] | None) -> bool:
    """Return whether `GPTConfig.sublayers` lists a recurrent layer.

    The setting `recurrence` does not tell: a hybrid family has its sizes even if no layer uses them.
    """
    return any("recurrent" in each for each in sublayers or ())


def all_values(model: Mapping[str, Any], key: str) -> list[Any]:
    """Return the distinct values of a setting other than None: first the model's, then its layers' overrides."""
    values = (each.get(key) for each in (model, *(model.get("layer_overrides") or ())))
    return list(dict.fromkeys(value for value in values if value is not None))


def num_projected_kv(layer: Mapping[str, Any]) -> int:
    """Return how many key and value heads each group has in the QKV projection of a layer: 2, 1 or 0."""
    if layer.get("kv_source") is not None:
        return 0
    return 1 if layer.get("values_from_keys") else 2


def pipeline_problem(model: Mapping[str, Any], num_chunks: int) -> str | None:
    """Return why the layers cannot form `num_chunks` equal pipeline stages, virtual ones included; None if they can."""
    overrides = model.get("layer_overrides") or ()
    for layer, own in enumerate(overrides):
        source = own.get("kv_source")
        if source is not None and source * num_chunks // len(overrides) != layer * num_chunks // len(overrides):
            return f"layer {layer} uses the keys and values of layer {source}, which would be in another pipeline stage"
    return None
