"""Builds prompt datasets, dataloaders and collate functions from the configuration."""

import atexit
import signal
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial

import torch
from megatron.core import parallel_state
from torch.utils.data import DataLoader, Dataset

from nemo_aligner.common import device
from nemo_aligner.common.log import log, note
from nemo_aligner.data.masks import attention_mask_and_position_ids, blocked_later
from nemo_aligner.data.nlp.data_files import (
    JSON,
    SPLITS,
    Part,
    check_split_names,
    impl_of,
    open_parts,
    split_of,
    without_validation_prompts,
)
from nemo_aligner.data.nlp.datasets import BlendedDataset, RLHFDataset
from nemo_aligner.data.nlp.held_out import KeptPrompts, split_files
from nemo_aligner.data.nlp.samplers import RandomBatchSampler, SequentialBatchSampler
from nemo_aligner.data.settings import DataSettings

# ---- datasets


def build_train_valid_test_datasets(
    cls,
    cfg,
    data_prefix,
    data_impl,
    splits_string,
    train_valid_test_num_samples,
    seq_length,
    seed,
    tokenizer,
    n_chunks=None,
    n_examples_per_chunk=None,
    kept: KeptPrompts | None = None,
):
    """The (train, validation, test) datasets of class `cls`.

    Args:
        cfg: the model section of the configuration
        data_prefix: files, in one of two forms. A mapping has a list of files under each of train, validation and test;
            further keys that begin with "validation" make the second result a dict of datasets by key. A list of files
            is split by `splits_string`, or `cfg.data.held_out` different prompts of it are the validation set; an empty
            split is None. A list is `[path, path, ...]`, or `[weight, path, weight, path, ...]` to blend.
        data_impl: "json" or "jsonl" for prompt files; "rollouts" for files of responses (`RolloutFile`); "mmap" for the
            path prefixes of indexed token files
        splits_string: relative sizes of the three splits, such as "98,1,1" or "98/1/1"; for the list form only
        train_valid_test_num_samples: a negative count uses all prompts. A positive count takes that many from the
            beginning of a file; a blend is built to that size, repeating files if its weights require it.
        kept: what a run holds out, so that it stays the same when the run is resumed; for prompt files in a list.

    Raises:
        AssertionError: a mapping lacks one of the three keys or has nothing under it
        NotImplementedError: a mapping has another key, or chunks are requested
        RuntimeError: another `data_impl`
        ValueError: files, weights, counts or the splits string are unusable
    """
    _refuse_chunks(n_chunks, n_examples_per_chunk)
    num_samples = dict(zip(SPLITS, train_valid_test_num_samples, strict=True))
    build = partial(_build_dataset, cls, cfg, seq_length=seq_length, seed=seed, tokenizer=tokenizer)
    if not isinstance(data_prefix, Mapping):
        parts = open_parts(data_prefix, data_impl, cfg.data)
        files = [part.rows for part in parts]
        splits = split_files(files, cfg.data, splits_string)
        chosen = [[(file, rows) for rows in split] for file, split in zip(files, splits, strict=True)]
        if kept is not None and data_impl in JSON:
            chosen = kept.restored(files, splits, cfg.data)
        return tuple(
            build(
                [replace(part, rows=of[i][0], documents=of[i][1]) for part, of in zip(parts, chosen, strict=True)],
                num_samples=num_samples[name],
                name=name,
            )
            for i, name in enumerate(SPLITS)
        )
    check_split_names(data_prefix)
    if splits_string is not None:
        note("model.data.splits_string is ignored, because model.data.data_prefix names each split's files")
    parts = {
        name: open_parts(files, impl_of(name, cfg.data, data_impl), cfg.data) for name, files in data_prefix.items()
    }
    if kept is not None and data_impl in JSON:
        chosen = kept.restored_by_name({name: [part.rows for part in of] for name, of in parts.items()}, cfg.data)
        parts = {
            name: [
                replace(part, rows=file, documents=rows) for part, (file, rows) in zip(of, chosen[name], strict=True)
            ]
            for name, of in parts.items()
        }
    parts["train"] = without_validation_prompts(parts["train"], parts["validation"], cfg.data)
    datasets = {
        name: build(of_split, num_samples=num_samples[split_of(name)], name=name) for name, of_split in parts.items()
    }
    validation = {name: dataset for name, dataset in datasets.items() if split_of(name) == "validation"}
    return datasets["train"], validation if len(validation) > 1 else datasets["validation"], datasets["test"]


build_train_valid_test_rlhf_datasets = partial(build_train_valid_test_datasets, RLHFDataset)


def build_dataset_generic(
    cls,
    cfg,
    data_prefix,
    data_impl,
    num_samples,
    seq_length,
    seed,
    tokenizer,
    name,
    n_chunks=None,
    n_examples_per_chunk=None,
):
    """One dataset of class `cls` over a list of files; `name` is its key in the mapping form of `data_prefix`.

    Arguments and errors as in `build_train_valid_test_datasets`.
    """
    _refuse_chunks(n_chunks, n_examples_per_chunk)
    return _build_dataset(
        cls, cfg, open_parts(data_prefix, data_impl, cfg.data), num_samples, seq_length, seed, tokenizer, name
    )


def _build_dataset(cls, cfg, parts: list[Part], num_samples, seq_length, seed, tokenizer, name) -> Dataset | None:
    if num_samples == 0:
        raise ValueError(f"{name}: 0 samples were asked for; give -1 for all, or a positive count")
    used = [part for part in parts if len(part.documents)]
    if not used:
        return None
    for part in parts:
        if len(part.documents) == 0:
            log.warning(f"{name}: no row of {part.path} falls into this split; the other files are blended alone")
    if len(used) == 1 and num_samples > 0:
        available = len(used[0].documents)
        if num_samples > available:
            log.warning(f"{name}: {num_samples} samples were asked for; there are {available}, all of them used")
        used = [replace(used[0], documents=used[0].documents[:num_samples])]
    datasets = [
        cls(
            cfg=cfg,
            tokenizer=tokenizer,
            name=name,
            data_prefix=part.path,
            documents=part.documents,
            data=part.rows,
            seq_length=seq_length,
            seed=seed,
            drop_last=cfg.data.get("validation_drop_last", True) if split_of(name) == "validation" else True,
        )
        for part in used
    ]
    if len(datasets) == 1:
        return datasets[0]
    size = num_samples if num_samples > 0 else sum(len(dataset) for dataset in datasets)
    keeps_order = DataSettings.view(cfg.data).in_order and all(part.weight is None for part in used)
    weights = None if keeps_order else [part.weight or len(part.documents) for part in used]
    return BlendedDataset(datasets, weights, size)


def _refuse_chunks(n_chunks, n_examples_per_chunk) -> None:
    if n_chunks is not None or n_examples_per_chunk is not None:
        raise NotImplementedError("n_chunks and n_examples_per_chunk serve other algorithms; leave them at None")


# ---- batches


def collate_with_batch_max_sequence_length(
    data_batch: Sequence[dict],
    response_token_length: int,
    eos_id: int,
    reset_position_ids: bool,
    reset_attention_mask: bool,
    eod_mask_loss: bool,
    generate_masks_and_position_ids: bool,
) -> dict[str, torch.Tensor]:
    """Collate B prompts, with room for their responses.

    Returns, with S = longest prompt + `response_token_length`:
        text: int64 [B, S], right-padded with `eos_id`, so that generation can write in place
        length: int64 [B], prompt lengths
        loss_multiplier: bool [B]; prompt_index: int64 [B]; is_padding: bool [B]; each if the items have it
        attention_mask: bool [1 or B, 1, S, S], True = blocked; loss_mask: float32 [B, S], 0 in rows without
            loss_multiplier; position_ids: int64 [B, S]; all three if requested
    """
    width = max(len(item["text"]) for item in data_batch) + response_token_length
    text = torch.full((len(data_batch), width), eos_id, dtype=torch.int64)
    for row, item in zip(text, data_batch, strict=True):
        row[: len(item["text"])] = item["text"]
    batch = {"text": text, "length": torch.tensor([item["length"] for item in data_batch], dtype=torch.int64)}
    for key, dtype in (("loss_multiplier", torch.bool), ("prompt_index", torch.int64), ("is_padding", torch.bool)):
        if key in data_batch[0]:
            batch[key] = torch.tensor([item[key] for item in data_batch], dtype=dtype)
    if generate_masks_and_position_ids:
        attention_mask, position_ids = attention_mask_and_position_ids(
            text, eos_id, reset_position_ids, reset_attention_mask
        )
        if attention_mask is None:
            attention_mask = blocked_later(width, text.device)
        loss_mask = (text != eos_id).float() if eod_mask_loss else torch.ones(text.shape)
        if "loss_multiplier" in batch:
            loss_mask = loss_mask * batch["loss_multiplier"].unsqueeze(1)
        batch |= {"attention_mask": attention_mask, "loss_mask": loss_mask, "position_ids": position_ids}
    return batch


def collate_with_pad_to_max_batch(
    max_seqlen: int, tokenizer_eos_id: int, cfg, generate_masks_and_position_ids: bool = False
) -> Callable[[Sequence[dict]], dict[str, torch.Tensor]]:
    """A collate function that leaves room for `max_seqlen` tokens after the longest prompt; `cfg` is the full config.

    Masks and position ids cost S x S entries per batch and are unused in rejection sampling, so they are built only
    with `generate_masks_and_position_ids=True`.
    """
    return partial(
        collate_with_batch_max_sequence_length,
        response_token_length=max_seqlen,
        eos_id=tokenizer_eos_id,
        reset_position_ids=DataSettings.view(cfg.model.data).reset_position_ids,
        reset_attention_mask=DataSettings.view(cfg.model.data).reset_attention_mask,
        eod_mask_loss=DataSettings.view(cfg.model.data).eod_mask_loss,
        generate_masks_and_position_ids=generate_masks_and_position_ids,
    )


def identity_collate(batch):
    """Return the items of a batch as a list, unchanged."""
    return batch


def build_dataloader(
    cfg,
    dataset,
    consumed_samples,
    mbs,
    gbs,
    drop_last=True,
    pad_samples_to_global_batch_size=False,
    collate_fn=None,
    load_gbs=True,
    use_random_sampler=True,
) -> DataLoader:
    """A loader of this data-parallel rank's batches; model parallelism must be initialised.

    Args:
        cfg: the full configuration; seed and number of workers are taken from its model section
        consumed_samples: rows already consumed by all ranks, over all epochs
        mbs: rows of a micro-batch on one rank
        gbs: rows of a step over all ranks
        load_gbs: a batch is this rank's part of a step, gbs / DP rows; otherwise it is one micro-batch
        use_random_sampler: `RandomBatchSampler`, for training, in the files' order with `model.data.in_order`;
            otherwise `SequentialBatchSampler`, for validation

    Raises:
        RuntimeError: gbs is not a multiple of mbs * DP, or the random sampler does not support `drop_last=False`
        NotImplementedError: `pad_samples_to_global_batch_size` is requested
        ValueError: there are too few rows, or none are left after `consumed_samples`
    """
    if pad_samples_to_global_batch_size:
        raise NotImplementedError("pad_samples_to_global_batch_size=True is not supported; leave it at False")
    data_parallel_size = parallel_state.get_data_parallel_world_size()
    if min(mbs, gbs) < 1 or gbs % (mbs * data_parallel_size):
        raise RuntimeError(
            f"global batch size {gbs} must be a positive multiple of micro-batch size {mbs} * data-parallel size "
            f"{data_parallel_size}"
        )
    if not use_random_sampler and len(dataset) <= gbs - mbs * data_parallel_size:  # more than a batch is missing
        note(f"the validation set has {len(dataset)} prompts, fewer than the {gbs} of a pass; all are used")
    settings = DataSettings.view(cfg.model.data)
    seed = None if settings.in_order else cfg.model.seed
    for_training = partial(RandomBatchSampler, seed=seed, pads_last_step=not settings.drop_last)
    sampler_class = for_training if use_random_sampler else SequentialBatchSampler
    num_workers = cfg.model.data.num_workers
    loader = DataLoader(
        dataset,
        batch_sampler=sampler_class(
            total_samples=len(dataset),
            consumed_samples=consumed_samples,
            micro_batch_size=mbs,
            global_batch_size=gbs,
            data_parallel_rank=parallel_state.get_data_parallel_rank(),
            data_parallel_size=data_parallel_size,
            drop_last=drop_last,
            load_gbs=load_gbs,
        ),
        collate_fn=collate_fn,
        num_workers=num_workers,
        persistent_workers=num_workers > 0,
        worker_init_fn=_ignore_requests_to_stop,
        pin_memory=not device.on_cpu(),
        # A loader draws a seed at every iteration; a separate generator leaves the RNG state of generation unchanged.
        generator=torch.Generator(),
    )
    if num_workers > 0:
        # This keeps it alive, too: the garbage collector would close its queues before the workers are told to end.
        atexit.register(_end_workers, loader)
    return loader


def _end_workers(loader: DataLoader) -> None:
    """At its exit, Python sends them SIGTERM, which they ignore, and would then wait for them forever."""
    if loader._iterator is not None:
        loader._iterator._shutdown_workers()


def _ignore_requests_to_stop(worker: int) -> None:
    """Terminals and launchers send them to the loader's workers, too, but the trainer needs these to end in order."""
    for signum in (signal.SIGINT, signal.SIGTERM, signal.SIGUSR1, signal.SIGUSR2):
        signal.signal(signum, signal.SIG_IGN)
