"""NeMo is imported without the packages that we never call, and no other library notices."""

import importlib.util
import sys

import pytest
import pytorch_lightning
from nemo.collections.common.tokenizers import chinese_tokenizers
from nemo.utils import exp_manager

from tests.support.launch import run_python


@pytest.mark.skipif(importlib.util.find_spec("jieba") is not None, reason="jieba is installed")
def test_only_nemo_sees_a_placeholder():
    with pytest.raises(ImportError, match="pip install jieba"):
        chinese_tokenizers.jieba.cut("text")
    assert "jieba" not in sys.modules
    with pytest.raises(ModuleNotFoundError):
        import jieba  # noqa: F401


def test_removed_names_are_not_added_to_their_library():
    assert not hasattr(pytorch_lightning.loggers, "NeptuneLogger")
    with pytest.raises(ImportError, match="NeptuneLogger, which the installed version has removed"):
        exp_manager.NeptuneLogger()


@pytest.mark.slow
def test_megatron_imports_first_and_without_torchscript():
    code = """
import sys, torch, torch._dynamo, torch.distributed.checkpoint
vars(torch.jit).pop("script", None)
import megatron.core
print(hasattr(torch.jit, "script"), "nemo_aligner" in sys.modules)
"""
    assert run_python(code) == ["False False"]
