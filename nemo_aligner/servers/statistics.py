"""Request counters of a reward server, in the form of Triton's statistics extension."""

import threading
import time


class Statistics:
    """Counts inference requests. Thread-safe."""

    def __init__(self, model_name: str):
        self._model_name, self._lock = model_name, threading.Lock()
        self._requests = {outcome: {"count": 0, "ns": 0} for outcome in ("success", "fail")}
        self._num_rows = self._num_batches = self._last_ms = 0

    def count_request(self, num_rows: int, seconds: float, succeeded: bool) -> None:
        with self._lock:
            entry = self._requests["success" if succeeded else "fail"]
            entry["count"] += 1
            entry["ns"] += round(seconds * 1e9)
            self._num_rows += num_rows if succeeded else 0
            self._last_ms = round(time.time() * 1000)

    def count_batch(self) -> None:
        with self._lock:
            self._num_batches += 1

    def as_json(self) -> dict:
        with self._lock:
            model = {
                "name": self._model_name,
                "version": "1",
                "last_inference": self._last_ms,
                "inference_count": self._num_rows,
                "execution_count": self._num_batches,
                "inference_stats": {outcome: dict(entry) for outcome, entry in self._requests.items()},
            }
        return {"model_stats": [model]}
