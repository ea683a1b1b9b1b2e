"""Every public name of the contract can be imported from its promised module and has the promised signature."""

import importlib
import inspect

import pytest
from nemo.collections.nlp.models.language_modeling.megatron_gpt_model import MegatronGPTModel
from nemo.collections.nlp.parts.mixins.nlp_adapter_mixins import NLPAdapterModelMixin

import nemo_aligner
from nemo_aligner import package_info
from nemo_aligner.models.alignable_interface import AlignableGenerativeInterface, Inferrable, SupervisedInterface
from tests.support.contract import NAMES, PACKAGE_INFO, SIGNATURES


@pytest.mark.parametrize("module", NAMES)
def test_names_can_be_imported(module):
    found = importlib.import_module(module)
    assert [name for name in NAMES[module].split() if not hasattr(found, name)] == []


@pytest.mark.parametrize("path", SIGNATURES)
def test_signatures(path):
    parts = path.split(".")
    # the longest prefix that is a module (in lower case); the parts after it are attributes
    split = next(i for i in range(len(parts), 0, -1) if _is_module(parts[:i]))
    found = importlib.import_module(".".join(["nemo_aligner", *parts[:split]]))
    for part in parts[split:]:
        found = getattr(found, part)
    parameters = list(inspect.signature(found).parameters.values())
    promised = parameters[: SIGNATURES[path].count(",") + 1]
    assert ", ".join(map(_name_and_default, promised)) == SIGNATURES[path]
    assert [added.name for added in parameters[len(promised) :] if added.default is added.empty] == []


def _name_and_default(parameter: inspect.Parameter) -> str:
    return parameter.name if parameter.default is parameter.empty else f"{parameter.name}={parameter.default!r}"


def _is_module(parts: list[str]) -> bool:
    try:
        return importlib.util.find_spec(".".join(["nemo_aligner", *parts])) is not None
    except ModuleNotFoundError:
        return False


def test_the_package_information_is_one():
    for name in PACKAGE_INFO.split():
        assert getattr(nemo_aligner, name) == getattr(package_info, name)
    assert package_info.__version__.startswith(package_info.__shortversion__)


def test_bases_of_the_actor():
    from nemo_aligner.models.nlp.gpt.megatron_gpt_rs_actor import MegatronGPTRSModel

    assert MegatronGPTRSModel.__bases__ == (NLPAdapterModelMixin, MegatronGPTModel, AlignableGenerativeInterface)
    assert not inspect.isabstract(MegatronGPTRSModel)


def test_bases_of_the_reward_model():
    from nemo_aligner.models.nlp.gpt.megatron_gpt_reward_model import MegatronGPTRewardModel

    assert issubclass(MegatronGPTRewardModel, MegatronGPTModel)
    assert issubclass(MegatronGPTRewardModel, SupervisedInterface) and issubclass(MegatronGPTRewardModel, Inferrable)


@pytest.mark.parametrize(
    "interface, abstract",
    [
        (SupervisedInterface, {"get_loss_and_metrics", "prepare_for_training_step", "finish_training_step"}),
        (Inferrable, {"prepare_for_inference", "finish_inference", "infer"}),
        (AlignableGenerativeInterface, {"prepare_for_training", "finish_training"}),
    ],
)
def test_abstract_methods(interface, abstract):
    inherited = set().union(*(base.__abstractmethods__ for base in interface.__bases__ if base.__name__ != "ABC"))
    assert interface.__abstractmethods__ - inherited == abstract


def test_optional_methods_are_refused_unless_overridden():
    class Model(SupervisedInterface):
        get_loss_and_metrics = prepare_for_training_step = finish_training_step = lambda self: None

    for optional in ("prepare_for_validation_step", "finish_validation_step"):
        with pytest.raises(NotImplementedError):
            getattr(Model(), optional)()


def test_constants():
    from nemo_aligner.algorithms.reward_server import ENDPOINT_BIND_ADDRESS, MAX_BATCH
    from nemo_aligner.models.nlp.gpt.reward_model_classes import RewardModelType
    from nemo_aligner.servers.constants import ServerSignal

    assert (ENDPOINT_BIND_ADDRESS, MAX_BATCH) == ("0.0.0.0", 9999999)
    assert {signal.name: signal.value for signal in ServerSignal} == {"FORWARD": 1, "TRAIN": 2, "INVALID": 3, "SAVE": 4}
    assert RewardModelType.BINARY_RANKING.value == "binary_ranking" and RewardModelType.REGRESSION.value == "regression"


def test_parallel_state_falls_through():
    from megatron.core import parallel_state as of_megatron

    from nemo_aligner.utils import parallel_state

    assert parallel_state.get_tensor_model_parallel_rank is of_megatron.get_tensor_model_parallel_rank
    with pytest.raises(AttributeError, match="no_such_name"):
        _ = parallel_state.no_such_name
