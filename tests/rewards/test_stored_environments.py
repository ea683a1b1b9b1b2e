"""A saved episode, which may come with a downloaded run, cannot choose code to run."""

import pickle
import sys
from collections import Counter
from pathlib import Path

from nemo_aligner.rewards.environments.state import EnvironmentState
from nemo_aligner.rewards.environments.stored import can_be_restored, environment_as_plain, environment_from_plain
from nemo_aligner.rewards.find_function import Source

OURS = Source("model.rs.environment", "argparse.Namespace")


class TouchesAFile:
    def __init__(self, path):
        self.path = path

    def __reduce__(self):
        return Path.touch, (self.path,)


def saved(source=OURS, attributes=None, **fields):
    pickles = {name: pickle.dumps(value) for name, value in (attributes or {}).items()}
    return environment_as_plain(EnvironmentState(source, pickles, (), **fields))


def test_plain_data_is_restored():
    attributes = {"cart": Counter("aab"), "moves": [(1, 2.5, None, {"x"})]}
    state = environment_from_plain(saved(attributes=attributes), OURS)
    assert (state.cart, state.moves) == tuple(attributes.values())


def test_an_attribute_that_would_run_code_is_not_loaded(tmp_path):
    plain = saved(attributes={"cart": TouchesAFile(tmp_path / "ran")})
    assert not can_be_restored(plain, OURS) and environment_from_plain(plain, OURS) is None
    assert not (tmp_path / "ran").exists()


def test_the_saved_source_is_replaced_by_that_of_the_run(tmp_path):
    theirs = Source("model.rs.environment", "x.Y", content=pickle.dumps(TouchesAFile(tmp_path / "ran")))
    assert type(environment_from_plain(saved(theirs), OURS).restored()).__name__ == "Namespace"
    assert not can_be_restored(saved(theirs), None) and not (tmp_path / "ran").exists()


def test_the_saved_class_name_causes_no_import(tmp_path, monkeypatch):
    (tmp_path / "planted.py").write_text("class Game: ...")
    monkeypatch.syspath_prepend(tmp_path)
    environment_from_plain(saved(class_path="planted:Game"), Source("model.rs.environment", "os.getcwd")).restored()
    assert "planted" not in sys.modules


def test_a_saved_socket_is_not_contacted():
    assert environment_from_plain(saved(live_address="elsewhere"), OURS) is None
