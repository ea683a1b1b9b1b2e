"""A policy and its reference, with a method for each call that a script can make on both."""

import contextlib
import copy
import random
import re

import torch
from nemo.collections.nlp.parts.peft_config import LoraPEFTConfig
from omegaconf import OmegaConf

from nemo_aligner import load_policy
from nemo_aligner.utils.train_utils import clip_gradients
from tests.support.combinations import models
from tests.support.combinations.cases import LORA, is_frozen
from tests.support.combinations.reference import Reference

LINEARS = {"kqv": "linear_qkv", "dense_attention": "linear_proj", "hto4h": "linear_fc1", "4htoh": "linear_fc2"}
HOOKS = [
    "prepare_for_inference",
    "finish_inference",
    "prepare_for_training",
    "prepare_for_training_step",
    "finish_training_step",
    "finish_training",
    "offload_adam_states",
    "onload_adam_states",
    "zero_grad",
    "eval",
    "train",
]
CHAT = "user: Go<|endoftext|>assistant: "
_matched = {}


class Differs(Exception):
    pass


def of_ranks(value):
    values = [None] * torch.distributed.get_world_size()
    torch.distributed.all_gather_object(values, value)
    return values


def agree(is_right, problem):
    """Raise on all ranks if any has found a difference."""
    if problems := [found for found in of_ranks(None if is_right else problem) if found]:
        raise Differs(problems[0])


def narrowed(batch):
    """Drop the last columns that nothing is trained on, so that the replicas' widths differ."""
    spare = int((batch["mask"].sum(0).flip(0).cumsum(0) == 0).sum()) if len(batch["mask"]) else 0
    return {key: column[:, : column.size(1) - spare] if column.ndim == 2 else column for key, column in batch.items()}


class Pair:
    def __init__(self, case, root, calls):
        self.case = case
        self.root = root
        self.calls = calls
        self.rng = random.Random(case["seed"])
        self.is_bf16 = case["precision"] == "bf16"
        self.num_replicas = 2 if case["layout"] in ("dp", "ep") else 1
        self.base = models.folder_of(case, root) / "model.nemo"
        self.policy = models.load(case, self.base)
        self.replica = torch.distributed.get_rank() if self.num_replicas > 1 else 0
        model, self.places = self._match()
        self.reference = Reference(model, case)
        self.optimizer = None
        self.snapshot = None
        self.iterator = None
        self.start = self.both_weights()

    def _match(self):
        key = self.base, self.case["layout"]
        if key not in _matched:
            model = models.load_reference(self.base.parent)
            exact = load_policy(self.base, *models.layout_settings(self.case)) if self.is_bf16 else self.policy
            places = models.places_in(model, exact)
            found = torch.cat(of_ranks(torch.cat([place.flatten() for place in places.values()]))).unique()
            agree(int((found >= 0).sum()) == model.num_parameters(), "not all weights were found in the policy")
            _matched[key] = model, places
        return _matched[key]

    # Comparisons

    def own_adapters(self):
        """Return the policy's whole adapters in the form of `Reference.adapters`."""
        weights = {name: weight.detach().float().clone() for name, weight in self.policy.named_parameters()}
        found = []
        for name in weights:
            if match := re.fullmatch(r"(.*)adapter_layer\.lora_(\w+)_adapter\.linear_in\.weight", name):
                axis = int(match[2] in ("dense_attention", "4htoh"))
                places = self.places[f"{match[1]}{LINEARS[match[2]]}.weight"]
                found.append((axis, places, weights[name], weights[name.replace("_in.", "_out.")]))
        ranks = of_ranks(found)
        if self.case["layout"] == "tp":
            found = [_joined(*shards) for shards in zip(*ranks, strict=True)]
        elif self.case["layout"] in ("pp", "vpp"):
            found = ranks[0] + ranks[1]
        return {int(places.min()): (places, a, b) for _, places, a, b in found}

    @torch.no_grad()
    def own_flat(self):
        """Return the policy's whole weights in the form of `Reference.flat`."""
        shards = [(self.places[name], weight) for name, weight in self.policy.named_parameters() if name in self.places]
        flat = torch.full_like(self.reference.flat(), torch.nan)
        for of_rank in of_ranks([(places[places >= 0], weight.float()[places >= 0]) for places, weight in shards]):
            for places, values in of_rank:
                flat[places] = values
        return flat

    @torch.no_grad()
    def both_weights(self):
        flat = self.reference.flat()
        both = {}
        for name, weight in self.policy.named_parameters():
            if (places := self.places.get(name)) is not None:
                both[name] = weight.float()[places >= 0], flat[places[places >= 0]]
        for key, (_, *matrices) in self.own_adapters().items():
            for letter, own, plain in zip("AB", matrices, self.reference.adapters[key][1:], strict=True):
                both[f"{letter} of {self.reference.name_at(key)} at {key}"] = own.flatten(), plain.flatten().clone()
        return both

    def check_weights(self):
        wrong = []
        for name, (own, plain) in self.both_weights().items():
            change = own - self.start[name][0]
            expected = plain - self.start[name][1]
            size = expected.norm().item()
            error = (change - expected).norm().item()
            if self.is_bf16 and size:
                along = abs((change @ expected).item() / size - size)  # in which the weights' rounding averages out
                is_right = along <= 0.35 * size + 0.02 * plain.abs().max().item()
                is_right = is_right and error <= size + 0.008 * plain.norm().item()
            else:
                is_right = error <= 0.003 * size + 3e-7 * plain.norm().item()
            if not is_right:
                wrong.append(f"{name}: moved {change.norm():.3g}, expected {size:.3g}, error {error:.3g}")
        agree(not wrong, f"{len(wrong)} tensors differ; " + "; ".join(wrong[:3]))

    def check_loss(self, own, plain):
        tolerance = (0.05 if self.is_bf16 else 5e-4) * max(abs(plain), 1)
        agree(abs(own - plain) <= tolerance, f"the loss is {own:.6g}, not {plain:.6g}")

    @torch.no_grad()
    def check_greedy(self, rows):
        """Check pairs of a prompt and a response against transformers with the policy's weights, and those weights.

        The reference's own weights would not do: after four steps in bf16, a logit of transformers itself can be 2.5
        away from that after the same steps in float32.
        """
        self.check_weights()
        tokens = torch.nn.utils.rnn.pad_sequence([torch.cat(row) for row in rows], batch_first=True)
        logits = self.reference.logits(tokens, self.own_flat(), self.own_adapters())[:, :-1]
        gaps = logits.max(-1).values - logits.gather(-1, tokens[:, 1:, None])[..., 0]
        spans = [slice(len(prompt) - 1, len(prompt) + len(response) - 1) for prompt, response in rows]
        gap = max(gaps[row, span].max().item() for row, span in enumerate(spans))
        agree(gap <= (0.6 if self.is_bf16 else 2e-3), f"a greedy token is {gap:.3g} below the best logit")

    # Inputs

    def random(self, *shape):
        return torch.rand(shape, generator=torch.Generator().manual_seed(self.rng.randrange(10**9)))

    def batches(self):
        """Return a batch for each replica."""
        kind = self.case["batch"]
        width = self.rng.choice([11, 12, 17])
        sizes = {"uneven": [3, 1], "empty": self.rng.choice([[0, 3], [1, 0]])}.get(kind, [4, 4])
        return [self._batch(kind, size, width) for size in (sizes if self.num_replicas > 1 else [max(sizes)])]

    def _batch(self, kind, size, width):
        tokens = (1 + 319 * self.random(size, width)).long()
        starts = (4 * self.random(size, 1)).long()
        ends = (6 + (width - 6) * self.random(size, 1)).long()
        if kind == "same_prompt":
            tokens[:, :6] = tokens[:1, :6].clone()
            starts = 5
        positions = torch.arange(width - 1)
        mask = ((positions >= starts) & (positions < ends)).float()
        if kind == "uneven" and size > 1:
            mask[1] = 0
            mask[2, 4] = 0
        batch = {"response_tokens": tokens, "mask": mask}
        if self.case["loss"] == "weights":
            batch["weights"] = (2 * self.random(size) - 0.6) * (torch.arange(size) != 3)
        if self.case["loss"] == "token_losses":
            batch["rewards"] = 0.5 + self.random(size)
            batch["of_token"] = 0.5 + self.random(size, width - 1)
        return batch

    @contextlib.contextmanager
    def hooks(self, phase):
        if self.case["hooks"]:
            getattr(self.policy, f"prepare_for_{phase}")()
        yield
        if self.case["hooks"]:
            getattr(self.policy, f"finish_{phase}")()

    # What is trained

    def choose_trained(self):
        kind = self.case["trained"]
        if kind not in LORA:
            self._freeze(kind)
        elif not self.reference.adapters:
            self._add_adapters(kind)

    def train_all(self):
        if not self.reference.adapters:
            self._freeze("all")
            return
        for name, weight in self.policy.named_parameters():
            weight.requires_grad_("adapter" in name)
        for _, a, _ in self.reference.adapters.values():
            a.requires_grad_()

    def _freeze(self, kind):
        for name, weight in self.policy.named_parameters():
            last_place = int(self.places[name].max())
            weight.requires_grad_(last_place < 0 or not is_frozen(kind, self.reference.name_at(last_place)))
        for name, weight in self.reference.weights.items():
            weight.requires_grad_(not is_frozen(kind, name))

    def _add_adapters(self, kind):
        self.base = self._saved()
        cfg = copy.deepcopy(self.policy.cfg)
        OmegaConf.set_struct(cfg, False)
        cfg.peft.lora_tuning.merge_with({"adapter_dim": 4, **LORA[kind]})
        self.policy.add_adapter(LoraPEFTConfig(cfg))
        self._forget_optimizers()
        for weight in self.reference.weights.values():
            weight.requires_grad_(False)
        self.reference.scale = LORA[kind].get("alpha", 4) / 4
        self.reference.adapters = of_ranks(self.own_adapters())[0]
        for _, a, b in self.reference.adapters.values():
            a.requires_grad_(kind != "lora_only_b")
            b.requires_grad_()
        for name, weight in self.policy.named_parameters():
            if kind == "lora_only_b" and "linear_in" in name:
                weight.requires_grad_(False)
        self.start = self.both_weights()

    def edit(self):
        """Shrink the final norm, through `data`, which autograd's version counter does not see."""
        if self.reference.adapters:
            return
        edited = []
        for name, weight in self.policy.named_parameters():
            if name.endswith("final_layernorm.weight"):
                weight.data.mul_(0.5)
                edited.append(self.reference.name_at(int(self.places[name].max())))
        for name in {name for names in of_ranks(edited) for name in names}:
            self.reference.weights[name].data.mul_(0.5)

    # Training

    def get_optimizer(self):
        if self.optimizer is None and self.case["optimizer"] == "own":
            self.optimizer = torch.optim.AdamW(self.policy.parameters(), **models.ADAM)
        elif self.optimizer is None:
            self.optimizer = self.policy.get_optimizer()
        self.reference.get_optimizer()

    def _forget_optimizers(self):
        self.optimizer = None
        self.reference.optimizer = None
        self.snapshot = None

    def set_lr(self):
        self.get_optimizer()
        lr = self.rng.choice([0.1, 0.2, 0.4])
        for group in [*self.optimizer.param_groups, *self.reference.optimizer.param_groups]:
            group["lr"] = lr

    def step(self):
        self.get_optimizer()
        max_norm = self.rng.choice([1.0, 2.0])
        with self.hooks("training"):
            self.optimizer.zero_grad()
            with self.hooks("training_step"):
                for _ in range(self.case["calls"]):
                    batches = self.batches()
                    loss, _ = self.policy.get_loss_and_metrics(narrowed(batches[self.replica]), forward_only=False)
                    plain_loss = self.reference.loss(batches)
                    plain_loss.backward()
                    self.check_loss(loss, plain_loss.item())
            if self.case["clipping"] == "ours":
                norm = clip_gradients(self.policy, max_norm)
            else:
                norm = torch.nn.utils.clip_grad_norm_(self.policy.parameters(), max_norm).item()
            self.optimizer.step()
        plain_norm = self.reference.step(max_norm)
        tolerance = (0.25 if self.is_bf16 else 2e-3) * max(plain_norm, 1e-3)
        agree(abs(norm - plain_norm) <= tolerance, f"the gradient's norm is {norm:.6g}, not {plain_norm:.6g}")
        self.check_weights()

    def learn(self):
        if self.case["optimizer"] == "own":
            return
        answers = self.rng.sample(["one", "two three", "the lazy dog", "ten"], 2)
        prompt = self.policy.tokenizer.text_to_ids(CHAT)
        batches = []
        for answer in answers[: self.num_replicas]:
            row = prompt + self.policy.tokenizer.text_to_ids(answer + "<|endoftext|>")
            mask = torch.tensor([[float(len(prompt) <= position < len(row)) for position in range(1, 40)]])
            batches.append({"response_tokens": torch.tensor([row + [0] * (40 - len(row))]), "mask": mask})
        loss = self.policy.learn([{"text": CHAT}], [answers[self.replica]])
        plain_loss = self.reference.loss(batches)
        plain_loss.backward()
        self.reference.step(1.0)
        self.check_loss(loss, plain_loss.item())
        self.check_weights()

    def hook(self):
        name = self.rng.choice(HOOKS)
        self.calls.append(name)
        getattr(self.policy, name)()

    # Inference

    def infer(self):
        lengths = (1 + 9 * self.random(2, 3)).long()[self.replica]
        text = (1 + 319 * self.random(2, 3, 10)).long()[self.replica] * (torch.arange(10) < lengths[:, None])
        with self.hooks("inference"):
            batch = self.policy.infer({"text": text, "length": lengths})
        spans = zip(batch["response_tokens"], lengths, batch["response_lengths"], strict=True)
        self.check_greedy([(tokens[:start], tokens[start:end]) for tokens, start, end in spans])

    def sample(self):
        self.iterator = self.policy.sample(["one two", "the quick brown fox"], 2, use_greedy=True, max_length=4)
        stays_open = self.rng.random() < 0.4
        groups = [next(self.iterator)] if stays_open else list(self.iterator)
        self.check_greedy([(rollout.prompt.tokens, rollout.response) for group in groups for rollout in group])

    def respond(self):
        texts = [self.policy.respond(["one two"], 2, max_length=4, use_greedy=False, seed=3) for _ in range(2)]
        agree(texts[0] == texts[1], "calls of respond with the same seed differ")

    @torch.no_grad()
    def token_logprobs(self):
        batches = self.batches()
        batch = batches[self.replica]
        own = self.policy.token_logprobs(batch)
        error = 0.0
        if len(own):
            error = (own - self.reference.logprobs(batch["response_tokens"]) * batch["mask"]).abs().mean().item()
        agree(error <= (0.1 if self.is_bf16 else 3e-4), f"token_logprobs are off by {error:.3g}")
        self.check_loss(self.policy.get_loss_and_metrics(batch, True)[0], self.reference.loss(batches).item())

    # Saving

    def _saved(self):
        archive = self.root / f"{self.case['seed']}-{self.rng.randrange(10**9)}.nemo"
        self.policy.save_to(archive)
        return archive

    def _reload(self):
        """Replace the policy by a new one with the same adapters and frozen parameters, and return the old one."""
        earlier = self.policy
        self.policy = models.load(self.case, self.base)
        if self.reference.adapters:
            self.policy.add_adapter(LoraPEFTConfig(earlier.cfg))
        for new, old in zip(self.policy.parameters(), earlier.parameters(), strict=True):
            new.requires_grad_(old.requires_grad)
        return earlier

    def restore(self):
        """Save the policy, and go on with the restored one and a new optimizer."""
        before = self.both_weights()
        archive = self._saved()
        if not self.reference.adapters:
            self.base = archive
        self._reload()
        self._forget_optimizers()
        if self.reference.adapters:
            self.policy.load_adapters(archive)
        changed = [name for name, (own, _) in self.both_weights().items() if not torch.equal(own, before[name][0])]
        agree(not changed, f"{len(changed)} tensors changed in saving and restoring: {changed[:1]}")

    def state_dict(self):
        optimizers = self.optimizer and [self.optimizer.state_dict(), self.reference.optimizer.state_dict()]
        leaves = [leaf.detach() for leaf in self.reference.leaves()]
        self.snapshot = copy.deepcopy((self.policy.state_dict(), leaves, optimizers))

    def load_state_dict(self):
        if self.snapshot is None:
            return
        state, leaves, optimizers = copy.deepcopy(self.snapshot)
        loads = [lambda: self.policy.load_state_dict(state)]
        if optimizers and self.rng.random() < 0.7:
            loads.insert(self.rng.randrange(2), lambda: self.optimizer.load_state_dict(optimizers[0]))
            self.reference.optimizer.load_state_dict(optimizers[1])
            self.calls.append("with the optimizer's")
        for load in loads:
            load()
        for leaf, saved in zip(self.reference.leaves(), leaves, strict=True):
            leaf.data.copy_(saved)
        self.check_weights()

    def resume(self):
        """Go on in a new policy, from a file with both state dicts."""
        if self.optimizer is None:
            return
        file = self.root / f"state{torch.distributed.get_rank()}.pt"
        torch.save([self.policy.state_dict(), self.optimizer.state_dict()], file)
        weights, state = torch.load(file)
        self._reload()
        self.optimizer = None

        def load_optimizer():
            self.get_optimizer()
            self.optimizer.load_state_dict(state)

        for load in self.rng.sample([lambda: self.policy.load_state_dict(weights), load_optimizer], 2):
            load()
        self.step()


def _joined(first, second):
    """Join the tensor-parallel shards of an adapter's places, A and B."""
    axis = first[0]
    return (
        0,
        torch.cat([first[1], second[1]], axis),
        torch.cat([first[2], second[2]], axis),
        torch.cat([first[3], second[3]]),
    )
