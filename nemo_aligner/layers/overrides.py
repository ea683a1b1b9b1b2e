"""The settings of single layers, given a model's config as archives have it; see `GPTConfig.layer_overrides`."""

from collections.abc import Iterable, Mapping
from typing import Any


def settings_of_layer(model: Mapping[str, Any], layer: int) -> Mapping[str, Any]:
    """Return the model's settings with the overrides of one layer applied. Layers are counted from 0."""
    overrides = model.get("layer_overrides")
    return {**model, **overrides[layer]} if overrides and overrides[layer] else model


def has_recurrent_layers(sublayers: Iterable[str] | None) -> bool:
    """Return whether a model's `sublayers` setting lists a recurrent layer, such as Mamba-2 or Gated DeltaNet.

    The setting `recurrence` does not tell: a hybrid model family sets it even if no layer is recurrent.
    """
    return any("recurrent" in each for each in sublayers or ())


def all_values(model: Mapping[str, Any], key: str) -> list[Any]:
    """Return the distinct values of a setting other than None: first the model's, then its layers' overrides."""
    values = (each.get(key) for each in (model, *(model.get("layer_overrides") or ())))
    return list(dict.fromkeys(value for value in values if value is not None))


def num_projected_kv(layer: Mapping[str, Any]) -> int:
    """Return how many key and value heads each query group has in a layer's QKV projection.

    That is usually 2. It is 1 if the values come from the keys' projection, and 0 if both come from an earlier layer.
    """
    if layer.get("kv_source") is not None:
        return 0
    return 1 if layer.get("values_from_keys") else 2


def pipeline_problem(model: Mapping[str, Any], num_chunks: int) -> str | None:
    """Return an error message if a layer would be in another pipeline stage than the layer whose KV it reuses.

    The layers are split into `num_chunks` equal stages, virtual ones included. Return None if there is no such layer.
    """
    overrides = model.get("layer_overrides") or ()
    for layer, own in enumerate(overrides):
        source = own.get("kv_source")
        if source is not None and source * num_chunks // len(overrides) != layer * num_chunks // len(overrides):
            return f"layer {layer} uses the keys and values of layer {source}, which would be in another pipeline stage"
    return None
