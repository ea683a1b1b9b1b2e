"""Makes OmegaConf build the same configs in less time; `tests/project/test_shortcuts.py` compares them."""

import copy
import io
import pickle
from pathlib import Path
from typing import Any

from omegaconf import AnyNode, DictConfig, OmegaConf
from omegaconf.base import Metadata


def apply():
    _parse_each_yaml_once()
    _add_plain_values_directly()
    Metadata.__deepcopy__ = _copy_metadata
    AnyNode.__deepcopy__ = _copy_node


def _add_plain_values_directly():
    """A new key of an untyped section needs none of the checks for types and interpolations."""
    set_item = DictConfig._set_item_impl

    def set_plain_item(section, key, value):
        content, metadata = vars(section)["_content"], vars(section)["_metadata"]
        is_plain = type(value) in (bool, int, float, type(None)) or (type(value) is str and "${" not in value)
        is_untyped = metadata.element_type is Any and metadata.object_type in (dict, None)
        is_new = type(content) is dict and key not in content
        if is_plain and is_untyped and is_new and not (section._get_flag("readonly") or section._get_flag("struct")):
            content[key] = _node(Metadata(ref_type=Any, object_type=None, optional=True, key=key), section, value)
        else:
            set_item(section, key, value)

    DictConfig._set_item_impl = set_plain_item


def _node(metadata, parent, value):
    node = object.__new__(AnyNode)
    vars(node).update(_metadata=metadata, _parent=parent, _flags_cache=None, _val=value)
    return node


def _copy_node(node, memo):
    return _node(_copy_metadata(node._metadata, memo), node._parent, node._val)


def _copy_metadata(metadata, memo):
    """Each node of a config has one, and `copy.deepcopy` would also visit its immutable fields."""
    twin = object.__new__(type(metadata))
    cache = metadata.resolver_cache
    cache = copy.deepcopy(cache, memo) if cache else cache.copy()
    vars(twin).update(vars(metadata), flags=dict(metadata.flags), resolver_cache=cache)
    return twin


def _parse_each_yaml_once():
    load, pickles = OmegaConf.load, {}

    def load_once(file_):
        if isinstance(file_, io.TextIOBase) and file_.seekable():
            start, content = file_.tell(), file_.read()
            file_.seek(start)
        elif isinstance(file_, str | Path) and Path(file_).is_file():
            content = Path(file_).read_bytes()
        else:
            return load(file_)
        if content not in pickles:
            pickles[content] = pickle.dumps(load(file_))
        return pickle.loads(pickles[content])

    OmegaConf.load = staticmethod(load_once)
