"""The tiny models of the cases, as policies and in transformers.

Every weight of a model has its own float32 value. So a policy's parameter is matched with the reference's by value, in
any layout, and none of the library's name maps is trusted.
"""

import torch
import transformers
from nemo.collections.nlp.parts.nlp_overrides import NLPDDPStrategy
from omegaconf import OmegaConf
from pytorch_lightning import Trainer
from safetensors.torch import load_file, save_file

from nemo_aligner import load_policy
from nemo_aligner.models.nlp.gpt.megatron_gpt_rs_actor import MegatronGPTRSModel
from nemo_aligner.testing import save_tiny_model
from nemo_aligner.testing.tiny_models import convert_on_cpu
from nemo_aligner.utils.utils import load_and_override_model_config, load_from_nemo
from tests.support.combinations.cases import CHECKPOINTING, FAMILIES, FURTHER, LAYOUTS, OPTIMIZERS, WITH_EXPERTS

# With this eps, an update is about proportional to the gradient, so that rounding errors do not become full steps.
ADAM = {"lr": 0.3, "eps": 1.0, "betas": (0.9, 0.98), "weight_decay": 0.02}


class Focal(MegatronGPTRSModel):
    def token_losses(self, logprobs, columns):
        if "rewards" not in columns:
            return -logprobs
        return -columns["rewards"] * columns["of_token"] * (1 - logprobs.exp()) ** 2 * logprobs, {"p": logprobs.exp()}


class Doubled(MegatronGPTRSModel):
    def get_actor_forward_output_and_loss_func(self):
        inherited = super().get_actor_forward_output_and_loss_func()

        def step(data_iterator, model):
            output, loss = inherited(iter([next(data_iterator)]), model)
            return output, lambda logits: (2 * loss(logits)[0], {})

        return step


def config_of(case):
    """Return the model's overrides of `config.json`.

    In bf16, every token goes to all experts. Rounding would otherwise flip some tokens' choice of experts, which moves
    a logit of transformers' own bf16 model by up to 2.0, against 0.3 without a choice.
    """
    config = {"tie_word_embeddings": case["tied"], "initializer_range": 0.08, **FAMILIES[case["family"]]}
    if case["family"] in WITH_EXPERTS and case["precision"] == "bf16":
        config["num_experts_per_tok"] = 4
    return config


def folder_of(case, root):
    return root / f"{case['family']}-{case['tied']}-{config_of(case).get('num_experts_per_tok')}"


def write_model(case, root):
    """Write the case's model, in which no two weights are equal, and its archive, unless they exist."""
    folder = folder_of(case, root)
    if (folder / "model.nemo").exists():
        return
    save_tiny_model(folder, case["family"], **config_of(case))
    tensors = load_file(folder / "model.safetensors")
    flat = torch.cat([tensor.flatten() for tensor in tensors.values()])
    noise = torch.randn(flat.shape, generator=torch.Generator().manual_seed(0)) / 50
    bits = torch.where(flat == 0, noise, flat).bfloat16().float().view(torch.int32)
    ordered, order = bits.sort(stable=True)
    bits[order] += (torch.arange(len(bits)) - torch.searchsorted(ordered, ordered)).int()
    parts = bits.view(torch.float32).split([tensor.numel() for tensor in tensors.values()])
    tensors = {name: part.view_as(old).clone() for (name, old), part in zip(tensors.items(), parts, strict=True)}
    save_file(tensors, folder / "model.safetensors", {"format": "pt"})
    convert_on_cpu(folder, folder / "model.nemo")


def layout_settings(case):
    return [
        *LAYOUTS[case["layout"]],
        f"trainer.devices={1 if case['layout'] == 'one' else 2}",
        "model.rs.length_params.max_length=5",
        "model.rs.length_params.min_length=0",
        "model.rs.sampling_params.use_greedy=True",
    ]


def load(case, archive):
    settings = [
        *layout_settings(case),
        *OPTIMIZERS[case["optimizer"]],
        *(f"++model.activations_checkpoint_{key}={x}" for key, x in CHECKPOINTING[case["checkpointing"]].items()),
        *(f"++model.optim.{key}={ADAM[key]}" for key in ("lr", "eps", "weight_decay")),
        f"trainer.precision={case['precision']}",
        f"model.rs.training.packing={case['packing']}",
        f"model.micro_batch_size={case['micro_batch']}",
    ]
    model_class = {"token_losses": Focal, "all_logits": Doubled}.get(case["loss"], MegatronGPTRSModel)
    if case["further"] != "load_from_nemo":
        return load_policy(archive, *settings, *FURTHER[case["further"]], model_class=model_class)
    settings += ["model.optim.betas=[0.9,0.98]", "model.global_batch_size=8"]
    if case["precision"] == "bf16":
        settings += ["model.precision=bf16", "model.megatron_amp_O2=True", "model.rs.rounding=stochastic"]
    given = OmegaConf.from_dotlist([setting.lstrip("+") for setting in settings])
    trainer = Trainer(
        strategy=NLPDDPStrategy(),
        accelerator="cpu",
        devices=given.trainer.devices,
        precision="bf16-mixed" if case["precision"] == "bf16" else 32,
        logger=False,
    )
    cfg = load_and_override_model_config(str(archive), given.model)
    return load_from_nemo(model_class, cfg, trainer, restore_path=str(archive))


def load_reference(folder):
    return transformers.AutoModelForCausalLM.from_pretrained(folder, attn_implementation="eager").eval()


def places_in(reference, policy):
    """Return for each parameter of a float32 policy where its values are among the reference's; -1 for padding."""
    flat = torch.cat([parameter.detach().flatten() for parameter in reference.parameters()])
    ordered, order = flat.sort()
    places = {}
    for name, weight in policy.named_parameters():
        nearest = torch.searchsorted(ordered, weight.detach().contiguous()).clamp(max=len(flat) - 1)
        places[name] = torch.where(ordered[nearest] == weight, order[nearest], -1)
    return places
