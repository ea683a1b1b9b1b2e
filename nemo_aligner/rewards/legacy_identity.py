"""Recognizes the saved rewards of earlier releases, which identified the same reward by another text."""

import re

from nemo_aligner.rewards.functions.reasoning_view import identity_suffix
from nemo_aligner.rewards.legacy_pickles import as_in_0_13

_TAG = re.compile(r"<(\w+)\.\w+ version 1>")
# By release and module: the checksums under which that release saved the verdicts of what is now version 1.
_CHECKSUMS = {
    "0.6": {
        "maths": "6f85a2fb226aef9cabe2b685288e63d1a8746e77c1ff6c523c16ccf3eb338d24",
        "texts": "2d4990b036c214335d8584dcef2fa9b9d808b996b1f8c865743475cd0afa8a6c",
        "json_schema": "4336e8524df7d4f2a29fbcb271e83414e56d2d7dc58928533a269df2cb09cbab",
        "python_tests": "f8957251fee1b20a6263dca3bdd6d3b68357fd1e60b6ca9f84109977b0e72817",
        "judge": "6f58e2e8b3020dda5bb5ab042985a8c5b9f3a13d30d1b6bae29e41db2bd4aa21",
        "majority": "7c13967a4c1ef11fddf15b3f0cd17f9d093b4e15e0164e4ab056277299d49700",
        "server": "b3a0ccd48406869a389587bc6ebf5e2ee46fb5ba96ca2d52f7ccbb882253320d",
    },
    "0.5": {
        "maths": "6f85a2fb226aef9cabe2b685288e63d1a8746e77c1ff6c523c16ccf3eb338d24",
        "json_schema": "4336e8524df7d4f2a29fbcb271e83414e56d2d7dc58928533a269df2cb09cbab",
        "majority": "7c13967a4c1ef11fddf15b3f0cd17f9d093b4e15e0164e4ab056277299d49700",
        "judge": "687faaa2fe6f7c4f69b3d4d1e06fe3676a0d9fc4fde312311061713b8c452e0e",
        "server": "7ee13ac398cc4ed3928c6bbff39c9e350dea309d70635f4029ebedb9813ee30a",
    },
    "0.4": {
        "json_schema": "4336e8524df7d4f2a29fbcb271e83414e56d2d7dc58928533a269df2cb09cbab",
        "judge": "0bf11274656053348b6842e878d1efc3e1f371ded2f5f8fbc8cc0e8e44215b17",
    },
}


def earlier_identities(identity: str) -> set[str]:
    """Return the texts with which earlier releases identified the saved rewards that `identity` identifies today.

    Releases 0.4 to 0.6 wrote the checksum of a built-in grader's file in place of its version. The version is replaced
    only if the grader still scores as it did in that release. Release 0.13 had other digests for pickled functions.
    """
    return {as_in_0_13(identity), *(_as_in_release(identity, release) for release in _CHECKSUMS)}


def identity_in_0_4(identity: str, sees: str) -> str:
    """Return the text with which releases up to 0.4.0 identified the saved rewards that `identity` identifies today.

    A built-in grader's version is replaced by its file's checksum. The suffix " sees=<sees>" is removed, because those
    releases did not record which part of a response a reward saw.
    """
    return _as_in_release(identity, "0.4").replace(identity_suffix(sees), "")


def _as_in_release(identity: str, release: str) -> str:
    return _TAG.sub(lambda tag: _CHECKSUMS[release].get(tag[1], tag[0]), identity)
