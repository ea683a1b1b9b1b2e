"""The Hugging Face hub. Token, cache, offline mode and server are those of `huggingface_hub`."""

import contextlib
from collections.abc import Iterator
from pathlib import Path

from nemo_aligner.errors import ConfigError

_POINTER = b"version https://git-lfs."


def check_is_fetched(file: Path) -> None:
    """Refuse what a clone without Git LFS has in the place of a large file.

    Raises:
        ConfigError: one line with the command that fetches the file.
    """
    with file.open("rb") as opened:
        if opened.read(len(_POINTER)) == _POINTER:
            raise ConfigError(
                f"{file} is a pointer of Git LFS, not the file itself; fetch it with git -C {file.parent} lfs pull"
            )


def transfer_errors() -> tuple[type[Exception], ...]:
    """`OSError` and the base error of huggingface_hub's HTTP client, which is httpx or httpx2 by version."""
    from huggingface_hub.errors import HfHubHTTPError

    return (OSError, *HfHubHTTPError.__bases__)


@contextlib.contextmanager
def fetching(name: str, revision: str | None, kind: str) -> Iterator[None]:
    """Context manager: an error while a "model" or a "data set" is fetched becomes one line that says what to do.

    Raises:
        ConfigError: if the hub or the disk fails.
    """
    from huggingface_hub import constants, errors

    hub = constants.ENDPOINT
    page = f"{hub}/{name}" if kind == "model" else f"{hub}/datasets/{name}"
    log_in = "log in (hf auth login, or HF_TOKEN)"
    try:
        yield
        return
    except errors.GatedRepoError:
        problem = f"is for those who accept its terms: do so at {page}, then {log_in}"
    except errors.RevisionNotFoundError:
        problem = f"has no branch, tag or commit {revision} on {hub}"
    except errors.RepositoryNotFoundError:
        problem = f"is neither a path here nor a {kind} on {hub}; if it is private, {log_in}"
    except transfer_errors() as error:
        if isinstance(error, OSError) and error.errno is not None:
            problem = f"cannot be stored in {constants.HF_HUB_CACHE} ({error.strerror}); set HF_HOME to another folder"
        else:
            reason = "HF_HUB_OFFLINE is set" if constants.HF_HUB_OFFLINE else f"{hub} does not give it ({_why(error)})"
            problem = f"is neither a path here nor in huggingface_hub's cache, and {reason}"
    raise ConfigError(f"{name} {problem}")


def _why(error: Exception) -> str:
    cause = error.__cause__ or error
    answer = getattr(cause, "response", None)
    return type(cause).__name__ if answer is None else f"{answer.status_code} {answer.reason_phrase}"
