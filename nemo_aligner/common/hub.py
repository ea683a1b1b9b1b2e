"""The Hugging Face hub. Token, cache, offline mode and server are those of `huggingface_hub`."""

import contextlib
import errno
import glob
import os
from collections.abc import Collection, Iterator
from dataclasses import dataclass
from pathlib import Path

from nemo_aligner.errors import ConfigError, one_line

LFS_POINTER = b"version https://git-lfs."
LONGEST_TIMEOUT_S = 24 * 86_400  # Linux polls for no longer; users set a larger one to mean no limit


def check_is_fetched(file: Path) -> None:
    """Refuse what a clone without Git LFS has in the place of a large file.

    Raises:
        ConfigError: one line with the command that fetches the file.
    """
    with file.open("rb") as opened:
        if opened.read(len(LFS_POINTER)) == LFS_POINTER:
            raise ConfigError(
                f"{file} is a Git LFS pointer, not the file itself; fetch it with git -C {file.parent} lfs pull"
            )


def transfer_errors() -> tuple[type[Exception], ...]:
    """`OSError` and the base error of huggingface_hub's HTTP client, which is httpx or httpx2 by version."""
    from huggingface_hub.errors import HfHubHTTPError

    return (OSError, *HfHubHTTPError.__bases__)


@dataclass(frozen=True)
class Repository:
    """A model or dataset repository at one revision. Use it within `fetching`, which explains its errors.

    Attributes:
        files: all of its paths, whether or not they are in the cache.
        is_offline: the Hub did not answer, or the cache is read-only, so only cached files are available.
    """

    name: str
    revision: str | None
    repo_type: str
    files: Collection[str]
    is_offline: bool

    @classmethod
    def find(cls, name: str, revision: str | None, repo_type: str) -> "Repository":
        """List the files on the Hub, or from the cached listing if it does not answer or the cache is read-only."""
        from huggingface_hub import HfApi, constants, errors, file_download, get_cached_repo_tree

        cached = Path(constants.HF_HUB_CACHE, file_download.repo_folder_name(repo_id=name, repo_type=repo_type))
        try:
            if cached.exists() and not os.access(cached, os.W_OK):
                raise OSError(errno.EROFS, "it is read-only")
            info = HfApi().repo_info(
                name, revision=revision, repo_type=repo_type, timeout=constants.HF_HUB_ETAG_TIMEOUT
            )
            return cls(name, revision, repo_type, [file.rfilename for file in info.siblings], is_offline=False)
        except (errors.RepositoryNotFoundError, errors.RevisionNotFoundError):
            raise
        except transfer_errors() as no_answer:
            try:
                tree = get_cached_repo_tree(name, revision=revision, repo_type=repo_type)
            except errors.CachedRepoTreeNotFoundError:
                raise no_answer from None
            return cls(name, revision, repo_type, [file.path for file in tree], is_offline=True)

    def download(self, files: Collection[str]) -> Path:
        """Download those of `files` that are not cached. Returns a folder that has all of them, from one commit."""
        from huggingface_hub import errors, snapshot_download, utils

        class NoBar(utils.tqdm):  # each file has its own progress bar, which says more than the total
            def __init__(self, *args: object, **kwargs: object):
                super().__init__(*args, **{**kwargs, "disable": True})

        folder = snapshot_download(
            self.name,
            revision=self.revision,
            repo_type=self.repo_type,
            allow_patterns=list(map(glob.escape, files)),
            local_files_only=self.is_offline,
            tqdm_class=NoBar,
        )
        # snapshot_download returns whatever is cached if the Hub stops answering before it has listed the files.
        if missing := [file for file in files if not Path(folder, file).exists()]:
            raise errors.IncompleteSnapshotError(f"{missing[0]} is missing", snapshot_path=folder)
        return Path(folder)


@contextlib.contextmanager
def fetching(name: str, revision: str | None, kind: str) -> Iterator[None]:
    """Context manager: an error while a "model" or a "data set" is fetched becomes one line that says what to do.

    Raises:
        ConfigError: if the hub or the disk fails.
    """
    from huggingface_hub import constants, errors

    constants.HF_HUB_ETAG_TIMEOUT = min(constants.HF_HUB_ETAG_TIMEOUT, LONGEST_TIMEOUT_S)
    hub = constants.ENDPOINT
    page = f"{hub}/{name}" if kind == "model" else f"{hub}/datasets/{name}"
    log_in = "log in (hf auth login, or HF_TOKEN)"
    try:
        yield
        return
    except errors.GatedRepoError:
        problem = f"is gated: accept its terms at {page}, then {log_in}"
    except errors.RevisionNotFoundError:
        problem = f"has no branch, tag or commit {revision} on {hub}"
    except errors.RepositoryNotFoundError:
        problem = f"is neither a local path nor a {kind} on {hub}; if it is private, {log_in}"
    except errors.IncompleteSnapshotError:
        problem = f"is only partly downloaded; run the command again when {hub} is reachable, without HF_HUB_OFFLINE"
    except RuntimeError as error:  # hf_xet has no error types of its own
        problem = (
            f"could not be downloaded to {constants.HF_HUB_CACHE} ({one_line(str(error))}); if that disk is full, set "
            "HF_HUB_CACHE to another folder, and if a firewall is in the way, try HF_HUB_DISABLE_XET=1"
        )
    except transfer_errors() as error:
        if isinstance(error, OSError) and error.errno is not None:
            problem = f"cannot be stored in {constants.HF_HUB_CACHE} ({error.strerror}); set HF_HUB_CACHE elsewhere"
        else:
            reason = (
                "HF_HUB_OFFLINE is set" if constants.HF_HUB_OFFLINE else f"{hub} did not provide it ({_why(error)})"
            )
            problem = f"is neither a local path nor in huggingface_hub's cache, and {reason}"
    raise ConfigError(f"{name} {problem}")


def _why(error: Exception) -> str:
    cause = error.__cause__ or error
    answer = getattr(cause, "response", None)
    return type(cause).__name__ if answer is None else f"{answer.status_code} {answer.reason_phrase}"
