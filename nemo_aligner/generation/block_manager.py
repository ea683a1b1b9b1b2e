"""Tracks which pages of the KV cache are free, and how many sequences and prompts use each of the others."""

import bisect
from collections.abc import Iterable


class BlockManager:
    """A reference-counting allocator for the pages of the KV cache."""

    def __init__(self, num_pages: int):
        # Negated and ascending: the lowest pages, which are taken and freed most often, are at the cheap end.
        self._free, self._num_users = list(range(1 - num_pages, 1)), [0] * num_pages

    @property
    def num_free(self) -> int:
        return len(self._free)

    def is_shared(self, page: int) -> bool:
        return self._num_users[page] > 1

    def allocate(self, number: int, highest: bool = False) -> list[int]:
        """Allocate `number` free pages of the KV cache, and return their indices in ascending order.

        The pages with the lowest indices are taken, or with `highest`, the pages with the highest indices.
        The list is empty if `number` is 0 or less.
        """
        if number <= 0:
            return []
        place = slice(number) if highest else slice(-number, None)
        pages = [-page for page in reversed(self._free[place])]
        del self._free[place]
        self.share(pages)
        return pages

    def share(self, pages: Iterable[int | None]) -> None:
        for page in pages:
            if page is not None:
                self._num_users[page] += 1

    def free(self, pages: Iterable[int | None]) -> None:
        """Drop one reference to each of these KV cache pages, and free the pages that have no reference left.

        None stands for a page that was freed before, and is skipped.
        """
        for page in pages:
            if page is not None:
                self._num_users[page] -= 1
                if self._num_users[page] == 0:
                    bisect.insort(self._free, -page)
