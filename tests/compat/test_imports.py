"""NeMo is imported without the packages that we never call, and no other library notices."""

import importlib.util
import subprocess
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


# Prints what the program has imported, and who has defined each name that this package may patch.
DESCRIBE = """
import builtins, sys, types
import numpy, torch, torch.distributed.checkpoint.filesystem, transformers
print(sorted(name for name in sys.modules if "nemo_aligner" in name))
for owner in (builtins, numpy, torch, torch.cuda, torch.jit, torch.Tensor, torch.nn.Module, torch.nn.Parameter,
              torch.distributed.checkpoint.filesystem):
    print(owner.__name__, [(name, type(each).__name__, type(each) is types.FunctionType and each.__code__.co_filename)
                           for name, each in sorted(vars(owner).items())])
"""


@pytest.mark.slow
def test_a_program_without_nemo_is_unaffected_by_the_installation():
    # With -S, Python reads the .pth files only when it is told to, and so finds our module imported already.
    start = "import site, sys; sys.modules['_nemo_aligner_startup'] = site; site.main()"
    bare = subprocess.run([sys.executable, "-S", "-c", start + DESCRIBE], capture_output=True, text=True, check=True)
    modules, *names = run_python(DESCRIBE)
    assert modules == "['_nemo_aligner_startup']" and names == bare.stdout.splitlines()[1:] != []


@pytest.mark.slow
def test_a_program_with_nemo_alone_gets_no_patches():
    code = """
import sys, types, nemo.core, megatron.core
modules = [module for name, module in sys.modules.items() if name.startswith(("nemo.", "megatron.", "torch.cuda"))]
functions = [each for module in modules for each in vars(module).values() if type(each) is types.FunctionType]
print("nemo_aligner" in sys.modules, type(__import__).__name__, len(functions) > 1000)
print([each for each in functions if "nemo_aligner" in each.__code__.co_filename])
"""
    assert run_python(code)[-2:] == ["False builtin_function_or_method True", "[]"]
