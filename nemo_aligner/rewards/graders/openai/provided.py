"""The packages and NLTK corpora that OpenAI provides to Python graders, and which of them are missing here."""

import ast
import importlib.util
import os
import re
import sys
from collections.abc import Iterator
from pathlib import Path

_SAME_NAME = (
    "numpy",
    "scipy",
    "sympy",
    "pandas",
    "rapidfuzz",
    "deepdiff",
    "jsonschema",
    "pydantic",
    "nltk",
    "sqlparse",
)
# Each module with its package on PyPI
_PACKAGES = {name: name for name in _SAME_NAME} | {
    "rdkit": "rdkit", "sklearn": "scikit-learn", "rouge_score": "rouge-score", "yaml": "pyyaml", "skbio": "scikit-bio",
    "ast_grep_py": "ast-grep-py",
}  # fmt: skip
# Each corpus with the names in NLTK that load it
_CORPORA = {
    "tokenizers/punkt_tab": r"word_tokenize|sent_tokenize|split_summaries=True",
    "corpora/stopwords": r"stopwords",
    "corpora/wordnet": r"wordnet|WordNetLemmatizer|(?:single_)?meteor_score",
    "corpora/names": r"names\.words|nltk\.corpus import [\w, ]*names",
}


def provided_imports(tree: ast.AST) -> Iterator[str]:
    """Yield the modules that a grader's code imports from the packages that OpenAI preinstalls, such as numpy.

    Imports within a function or a `try` block count too.
    """
    for node in ast.walk(tree):
        names = [alias.name for alias in node.names] if isinstance(node, (ast.Import, ast.ImportFrom)) else []
        if isinstance(node, ast.ImportFrom):  # a name may be a submodule
            names = [f"{node.module}.{name}" for name in names]
        yield from (name for name in names if name.partition(".")[0] in _PACKAGES and "._" not in name)


def missing_requirements(tree: ast.AST) -> Iterator[str]:
    """Yield a warning about the missing packages that a grader's code uses, and one about missing NLTK corpora.

    Only the packages and corpora that OpenAI preinstalls for its Python graders are checked.
    """
    modules = sorted({name.partition(".")[0] for name in provided_imports(tree)})
    packages = [_PACKAGES[name] for name in modules if importlib.util.find_spec(name) is None]
    code = ast.unparse(tree) if {"nltk", "rouge_score"} & {*modules} else ""
    used = (path for path, pattern in _CORPORA.items() if re.search(rf"\b(?:{pattern})\b", code))
    corpora = [Path(path).name for path in used if not any(any(Path(x).glob(f"{path}*")) for x in nltk_folders())]
    for missing, command in ((packages, "pip install"), (corpora, "python -m nltk.downloader")):
        if missing:
            yield (
                f"its code uses {', '.join(missing)}, which OpenAI provides but this machine lacks, so its scores may "
                f"be wrong; run {command} {' '.join(missing)}"
            )


def nltk_folders() -> list[str]:
    """Return the folders in which NLTK has downloaded corpora."""
    usual = (f"{root}/nltk_data" for root in (Path.home(), sys.prefix, "/usr/share", "/usr/local/share"))
    given = filter(None, os.environ.get("NLTK_DATA", "").split(os.pathsep))
    return [os.path.abspath(folder) for folder in (*given, *usual) if os.path.isdir(folder)]
