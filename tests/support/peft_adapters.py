"""Adapters with random weights, as PEFT saves them."""

import warnings

import peft
import torch
from transformers import AutoModelForCausalLM


def save_adapter(base, folder, model=None, config_class=peft.LoraConfig, **settings):
    """Returns PEFT's model, with the adapter not merged."""
    torch.manual_seed(0)
    settings = {"task_type": "CAUSAL_LM", "target_modules": "all-linear", **settings}
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # of tied embeddings
        adapted = peft.get_peft_model(model or AutoModelForCausalLM.from_pretrained(base), config_class(**settings))
        with torch.no_grad():
            for parameter in filter(lambda each: each.requires_grad, adapted.parameters()):
                parameter.add_(0.05 * torch.randn_like(parameter))
        adapted.save_pretrained(folder)
    return adapted.eval()
