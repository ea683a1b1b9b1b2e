"""The loop with a policy on megatron-core's newest version, where NeMo and Lightning are missing.

Prints that version, the reward of greedy responses before and after, and how far log-probabilities of packs are from
those of the model's own forward pass. The reward is a response's first token.
"""

import json
import os
import sys


class Missing:
    """Finds no module of NeMo or Lightning, as in an environment without them."""

    @staticmethod
    def find_spec(name, path=None, target=None):
        if name.partition(".")[0] in ("nemo", "pytorch_lightning", "lightning", "lightning_fabric"):
            raise ModuleNotFoundError(f"No module named {name!r}", name=name)


sys.meta_path.insert(0, Missing)

import megatron.core  # noqa: E402
import torch  # noqa: E402
from megatron.core import parallel_state  # noqa: E402
from megatron.core.models.gpt import GPTModel  # noqa: E402
from omegaconf import OmegaConf  # noqa: E402

from nemo_aligner.compat import cpu  # noqa: E402
from nemo_aligner.generation.request import SamplingRequest  # noqa: E402
from nemo_aligner.generation.rollouts import RolloutGenerator  # noqa: E402
from nemo_aligner.generation.settings import GenerationSettings  # noqa: E402
from nemo_aligner.layers.config import GPTConfig  # noqa: E402
from nemo_aligner.layers.packed_forward import packed_forward  # noqa: E402
from nemo_aligner.layers.packing import pack_batch, rows_of  # noqa: E402
from nemo_aligner.layers.spec import get_block_spec  # noqa: E402
from nemo_aligner.models.alignable_interface import AlignableGenerativeInterface  # noqa: E402
from tests.support.fake_trainer import Tokenizer, make_trainer  # noqa: E402
from tests.support.ports import free_port  # noqa: E402

VOCABULARY, MAX_LENGTH = 64, 4
LLAMA = GPTConfig(
    num_layers=2, hidden_size=32, ffn_hidden_size=64, num_attention_heads=4, num_query_groups=2, kv_channels=8,
    normalization="RMSNorm", gated_linear_unit=True, activation_func=torch.nn.functional.silu, add_bias_linear=False,
    hidden_dropout=0.0, attention_dropout=0.0, use_cpu_initialization=True,
)  # fmt: skip


class Numbers(Tokenizer):
    """A text is the numbers of its tokens."""

    vocab_size, end_ids = VOCABULARY, range(0, VOCABULARY, 2)

    def text_to_ids(self, text):
        return [int(word) for word in text.split() if word.isdecimal()]


class Policy(AlignableGenerativeInterface):
    """What `MegatronGPTRSModel` is with NeMo, for a single process."""

    tokenizer, log_dir = Numbers(), None
    with_distributed_adam = megatron_amp_O2 = False
    trains_on_packs, resets = True, {}

    def __init__(self):
        self.cfg = OmegaConf.create({"seed": 5, "rs": {}})
        self.gpt = GPTModel(
            LLAMA, get_block_spec(LLAMA), VOCABULARY, max_sequence_length=32, position_embedding_type="rope"
        )
        rotary = self.gpt.rotary_pos_emb  # the cache in its forward pass needs a GPU
        rotary.forward = lambda length, *args, **kwargs: rotary.get_emb(length)
        self._sampling_params = {"end_strings": [], "use_greedy": False, "temperature": 1.0, "top_k": 0, "top_p": 1.0}
        self._length_params = {"max_length": MAX_LENGTH, "min_length": 0}
        self._rollouts = RolloutGenerator(self, GenerationSettings())
        self.events = []

    def get_model_module_list(self):
        return [self.gpt]

    def get_parameters_with_grad(self):
        return [parameter for parameter in self.gpt.parameters() if parameter.grad is not None]

    def seed_sampling(self, *key):
        self._key = (self.cfg.seed, *key)

    def begin_rollouts(self, batches, needs, check=None):
        return self._rollouts.begin(needs, SamplingRequest(self.sampling_params, MAX_LENGTH, 0, self._key))

    def infer(self, batch):
        raise NotImplementedError

    def get_loss_and_metrics(self, batch, forward_only):
        (pack,) = pack_batch(rows_of(batch), 1)
        loss = -(packed_forward(self.gpt, pack) * pack.weights_R).sum() / pack.weights_R.sum()
        if not forward_only:
            loss.backward()
        return loss.item(), {"loss": loss.item()}

    def _nothing(self):
        pass

    prepare_for_inference = prepare_for_training = finish_training = _nothing
    prepare_for_training_step = finish_training_step = _nothing

    def finish_inference(self):
        self._rollouts.release()


def greedy_reward(trainer):
    with trainer.model.sampling_by({"use_greedy": True}):
        return trainer.run_validation()["global_rewards"]


@torch.no_grad()
def difference(gpt):
    tokens = torch.randint(VOCABULARY, (2, 12))
    (pack,) = pack_batch([(row, torch.ones(11)) for row in tokens], 1)
    logits = gpt(tokens, torch.arange(12).expand_as(tokens), None)
    expected = logits[:, :-1].log_softmax(-1).gather(-1, tokens[:, 1:, None]).flatten()
    return (packed_forward(gpt, pack) - expected).abs().max().item()


def main():
    cpu.enable()
    os.environ |= {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(free_port())}
    torch.distributed.init_process_group("gloo", rank=0, world_size=1)
    parallel_state.initialize_model_parallel()
    torch.manual_seed(0)
    policy = Policy()
    policy.weight = policy.gpt.embedding.word_embeddings.weight
    trainer = make_trainer(
        model=policy, prompts=[(10 + number,) for number in range(16)], val_prompts=[(30,), (31,)], num_val=2, n=8,
        g=8, gbs=8, max_epochs=6, gradient_clip_val=1.0,
    )  # fmt: skip
    trainer.optimizer = torch.optim.AdamW(policy.gpt.parameters(), lr=1e-2)
    trainer.scheduler = torch.optim.lr_scheduler.ConstantLR(trainer.optimizer)
    before = greedy_reward(trainer)
    trainer.fit()
    print(json.dumps([megatron.core.__version__, before, greedy_reward(trainer), difference(policy.gpt)]))


if __name__ == "__main__":
    main()
