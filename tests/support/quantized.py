"""Quantized copies of a Hugging Face folder, in the layouts in which models are published."""

import json
import math
import re
import shutil

import torch
from safetensors.torch import load_file, save_file

LARGEST_FP8 = 448.0
_QUANTIZED = re.compile(r"layers\.\d+\..*(_proj|\.w[123])(\.weight)?$")


def _to_fp8(weight, block):
    """The FP8 values of a matrix, and a scale for each block."""
    rows, columns = (math.ceil(size / step) for size, step in zip(weight.shape, block, strict=True))
    values, scales = torch.empty_like(weight), torch.empty(rows, columns)
    for row in range(rows):
        for column in range(columns):
            part = slice(row * block[0], (row + 1) * block[0]), slice(column * block[1], (column + 1) * block[1])
            scales[row, column] = weight[part].abs().max() / LARGEST_FP8
            values[part] = weight[part] / scales[row, column]
    return values.to(torch.float8_e4m3fn), scales


def save_fp8(source, folder, block=None):
    """Per block, as Qwen publishes its models, or without `block` per tensor, as Mistral does."""
    shutil.copytree(source, folder)
    tensors = load_file(folder / "model.safetensors")
    for name in list(filter(_QUANTIZED.search, tensors)):
        weight = tensors[name].float()
        if weight.dim() == 3:  # all experts of a layer
            values, scales = map(torch.stack, zip(*(_to_fp8(each, block) for each in weight), strict=True))
        else:
            values, scales = _to_fp8(weight, block or weight.shape)
        tensors[name], tensors[f"{name}_scale_inv"] = values, scales if block else scales.squeeze()
        if block is None:
            tensors[name.replace(".weight", ".activation_scale")] = torch.tensor(0.1)
    save_file(tensors, folder / "model.safetensors", {"format": "pt"})
    section = {"quant_method": "fp8", "activation_scheme": "dynamic" if block else "static", "weight_block_size": block}
    config = json.loads((folder / "config.json").read_text())
    (folder / "config.json").write_text(json.dumps({**config, "quantization_config": section}))
    return folder


def dequantized_by_transformers(folder, model_class):
    from transformers import FineGrainedFP8Config

    return model_class.from_pretrained(
        folder, dtype=torch.float32, quantization_config=FineGrainedFP8Config(dequantize=True)
    )


def copy_tokenizer(source, folder):
    for file in source.glob("tokenizer*"):
        shutil.copy(file, folder)


def save_bitsandbytes(source, folder, **settings):
    """Quantized and saved by transformers and bitsandbytes themselves. Returns the model."""
    from transformers import AutoModelForCausalLM, BitsAndBytesConfig

    quantization = BitsAndBytesConfig(**settings)
    model = AutoModelForCausalLM.from_pretrained(source, quantization_config=quantization, device_map="cpu")
    model.save_pretrained(folder)
    copy_tokenizer(source, folder)
    return model
