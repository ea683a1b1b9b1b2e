"""One sample of stored work for each format version, as that release left it. `record.py` makes a new one.

A sample has up to four working directories. `runs/` has runs of the Hydra script (`settings.json`) and of the command
(`commands.json`), and the `exported` weights of the `finished` one. `jobs/` has the interrupted commands of
`jobs.json`, and `python/` the interrupted run of `script.py`. `loops/` has the state dicts of the own loops in
`loops.json`, with the losses that followed, and from 0.16.0 their checkpoints.

`0.15.0-zarr` has two runs of the Hydra script after two of four steps, each as a twin in zarr and in torch_dist.
"""

import json
import os
import tarfile
from pathlib import Path

HERE = Path(__file__).parent
NEWEST = "0.16.0"


def unpack(version: str, folder: Path) -> Path:
    with tarfile.open(HERE / f"{version}.tar.xz") as archive:
        archive.extractall(folder, filter="data")
    for path in folder.glob("jobs/**/job.json"):  # a job identifies its model by path and modification time
        job, model = json.loads(path.read_text()), (folder / "jobs/tiny.nemo").resolve()
        seconds = job["model"].rpartition(" ")[2]
        path.write_text(json.dumps({**job, "model": f"{model}, modified at {seconds}"}))
        os.utime(model, (int(seconds), int(seconds)))
    return folder
