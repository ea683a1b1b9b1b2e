"""An offline job: the dataset, the scorer and the tools that its settings name, and sampling from its models."""

import contextlib
import shutil
from collections.abc import Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import asdict, replace
from functools import partial
from itertools import chain
from pathlib import Path
from typing import Any

import torch

from nemo_aligner.common import migration
from nemo_aligner.common.device import default_precision
from nemo_aligner.common.log import log, note
from nemo_aligner.common.precision import chosen_rounding
from nemo_aligner.common.secrets import hidden
from nemo_aligner.common.settings import check_needs
from nemo_aligner.common.terminal import counting, show, waiting
from nemo_aligner.convert import hub
from nemo_aligner.convert.peft_base import base_of
from nemo_aligner.data.nlp.in_words import prompts_in_words
from nemo_aligner.distributed.agreement import from_first_process, is_replica_source
from nemo_aligner.distributed.launch.fast_imports import long_lived_objects
from nemo_aligner.distributed.launch.hosts import HostReport, compare_hosts
from nemo_aligner.distributed.launch.launcher import is_first_process
from nemo_aligner.distributed.launch.meeting import meet_hosts
from nemo_aligner.distributed.rank_failure import end_all_ranks_on_error
from nemo_aligner.environments.pool import having_tools
from nemo_aligner.errors import ConfigError
from nemo_aligner.offline.dataset import Tally, sibling, write_dataset
from nemo_aligner.offline.job_rules import JobRules, without_unlabelled
from nemo_aligner.offline.prompts import PromptSet
from nemo_aligner.offline.ranks import work_alone
from nemo_aligner.offline.sampler import Sampler
from nemo_aligner.offline.scorer import running_rewards
from nemo_aligner.offline.selecting import without_failures
from nemo_aligner.offline.settings import OfflineSettings, Sampling, is_endpoint
from nemo_aligner.offline.sources import RolloutSource
from nemo_aligner.offline.stranded_responses import stop_with_responses
from nemo_aligner.offline.work_folder import JOB, PROMPT_FILE, WorkFolder
from nemo_aligner.rewards.functions.parameters import OF_TOOLS
from nemo_aligner.rewards.functions.process import FunctionProcess
from nemo_aligner.rewards.functions.trial import try_function
from nemo_aligner.rewards.names import is_judge
from nemo_aligner.run.answer_marks import find_answer_marks
from nemo_aligner.run.call_warnings import compares_calls, warn_of_few_calls
from nemo_aligner.run.label_search import find_labels, labels_line
from nemo_aligner.run.label_warnings import warn_of_labels
from nemo_aligner.run.loading.carried_settings import carried_in_words
from nemo_aligner.run.loading.options import ModelOptions
from nemo_aligner.run.storage.outputs import Outputs
from nemo_aligner.run.user_code import Signatures
from nemo_aligner.sampling.journal import DISCARDED

_FLAGS = {"max_length": "--max-length", "top_p": "--top-p", "end_strings": "--end", "extra_body": "--extra-body"}


def say(line: str) -> None:
    """Print a line on the job's first process only."""
    if is_first_process():
        show(line)


class Job(contextlib.ExitStack):
    """Holds the prompts, rewards and tools of an offline job, and samples from its models.

    It owns the processes of the rewards and tools until its context is left.

    Args:
        models: all models that will be sampled from, each with its work folder if that is known. They, the prompts and
            the user's code are checked before any model is loaded.
        rules: the settings that the job keeps from its first launch, if it is resumed.
        folder: the job's work folder, which all hosts must share; None if only the first process knows it yet.

    Attributes:
        hosts: how the hosts differ.

    Raises:
        ConfigError: one line with the option or file and the fix.
    """

    def __init__(
        self, settings: OfflineSettings, models: Mapping[str, Path | None], rules: JobRules, folder: Path | None
    ):
        super().__init__()
        self._folder, self.hosts = folder, HostReport()
        self._layouts: dict[str, tuple[int, int]] = {}  # of the local models; the first process plans them
        self._num_models = len(models)
        settings = rules.reading_and_selecting(settings)
        for line in carried_in_words(settings.carried):
            say(line)
        with waiting("reading the prompts"):
            settings = replace(settings, form=without_unlabelled(settings.form, settings.prompts, settings.rewards))
            self._local_models = [model for model in models if not is_endpoint(model)]
            options = {model: settings.options_of(model) for model in self._local_models}
            marks = find_answer_marks(options, settings.prompts, settings.form)
            self.settings = settings = replace(settings, form=replace(settings.form, answer_marks=marks))
        has_endpoint, needed = any(map(is_endpoint, models)), "an endpoint as the model"
        check_needs(
            ("--extra-body", settings.sampling.extra_body is not None, needed, has_endpoint),
            ("--token-budget", settings.resources.token_budget is not None, needed, has_endpoint),
        )
        with waiting("reading the prompts"):
            self.prompts = PromptSet(settings.prompts, settings.form)
        for file in self.prompts.files:
            say(f"prompts    {len(file):,} {prompts_in_words(file.path, settings.form)}")
        with contextlib.ExitStack() as stack, waiting("checking the prompts and the reward"):
            self.tools = stack.enter_context(having_tools(**asdict(settings.tools)))
            given = () if self.tools is None else OF_TOOLS
            records = self.prompts.with_places()
            ruled = rules.applied_to(settings.rewards)
            # Which of the other ranks score is known only once a model is loaded.
            signatures = self._join(None) if self._local_models and not is_first_process() else None
            needs_names = any(each.is_label_grader for each in ruled.sources.values())
            search = partial(
                find_labels,
                ruled.labels,
                settings.prompts,
                settings.form,
                saved=ruled.saved_labels,
                needs_names=needs_names,
            )
            rewards = running_rewards(
                ruled,
                records,
                given,
                bool(self._local_models),
                self.tools,
                signatures,
                search,
                settings.form.response_format,
            )
            self.rewards = stack.enter_context(rewards)
            if self.rewards.labels:
                say(labels_line(self.rewards.labels, settings.form))
            warn_of_labels(self.rewards.labels, ruled.sources.values(), settings.prompts[0], settings.form)
            if compares_calls(settings.rewards.targets):
                warn_of_few_calls(settings.prompts, settings.form)
            self._resolve_threshold()
            if models:
                self._try_user_code()
            self._endpoints = {
                model: stack.enter_context(contextlib.closing(self._connect(model, models[model])))
                for model in models
                if is_endpoint(model) and is_first_process()
            }
            self.enter_context(stack.pop_all())
        self._has_only_local_models = bool(models) and not has_endpoint
        if not self._has_only_local_models:  # otherwise their templates tell which lines apply
            self._show_reward(may_reason=True)

    def _show_reward(self, may_reason: bool) -> None:
        num_responses = len(self.prompts) * self.settings.selection.num_samples * self._num_models
        for line in self.rewards.in_words(may_reason, num_responses):
            say(line)

    def _resolve_threshold(self) -> None:
        """Check the name in `--min-reward NAME=VALUE`, and drop it from the settings if the reward has no parts.

        Raises ConfigError if no reward function has that name.
        """
        # Whether the environment adds a reward is known only once the rewards have started.
        selection, names = self.settings.selection, self.rewards.functions
        if selection.threshold_on not in (None, *names):
            raise ConfigError(
                f"--min-reward: no reward is called {selection.threshold_on!r}; the names are {', '.join(names)}"
            )
        if self.rewards.scorer is None or not self.rewards.scorer.part_names:
            self.settings = replace(self.settings, selection=replace(selection, threshold_on=None))

    def _try_user_code(self) -> None:
        if self.tools is not None:
            for _, record in self.prompts.with_places():
                self.tools.check(record)
            self.tools.prepare_for([function.signature for function in self.rewards.functions.values()])
            self.tools.begun(self.prompts.read(range(1))[0])
        if is_first_process():
            self._try_functions()

    def _try_functions(self) -> None:
        begun = None if self.tools is None else self.tools.begun
        for name, function in self.rewards.functions.items():
            if not function.has_answered:
                try_function(f"--reward {name}", function, self.prompts.with_places(), step=None, begun=begun)

    def _join(self, signatures: Signatures | None) -> Signatures:
        """Connect the job's processes, and return the first process's reward function signatures on each of them.

        Each process also receives the tensor- and pipeline-parallel sizes that the first has planned for the models.
        """
        with long_lived_objects():
            from nemo_aligner.offline.local_model import join_job

        self._compare_hosts()
        join_job(self.settings.resources)
        signatures, self._layouts = from_first_process(lambda: (signatures, self._layouts))
        assert signatures is not None
        return signatures

    def _compare_hosts(self) -> None:
        from nemo_aligner.run.hosts import facts_of

        settings = self.settings
        if (meeting := meet_hosts(settings.resources.collective_timeout)) is not None:
            files = {file.path: file.fingerprint for file in self.prompts.files}
            targets = [*settings.rewards.targets, settings.tools.environment, *settings.tools.tools]
            facts = facts_of(files, targets, {"models": self._local_models, **asdict(settings)})
            self.hosts = compare_hosts(meeting, self._folder, facts, lambda *_: ("their responses would be lost", True))

    def _connect(self, url: str, folder: Path | None) -> Any:
        from nemo_aligner.offline.endpoint import Endpoint

        for name, function in self.rewards.functions.items():
            if "response_tokens" in function.signature.parameters.named:
                raise ConfigError(f"--reward {name} takes token ids, which an endpoint does not return")
        settings, first = self.settings, self.prompts.read(range(1))[0]
        work = None if folder is None else self._work(folder)
        return Endpoint(
            url, self._sampling(url, work), settings.resources, self.tools, first, settings.has_default_length
        )

    @contextlib.contextmanager
    def all_ranks(self) -> Iterator[None]:
        """Connect the job's processes if it has local models, and end all of them on an error within this context.

        The context is for the part that all processes run: sampling from local models.
        """
        is_to_join = bool(self._local_models) and is_first_process()
        if is_to_join:
            self._check_models_fit()
        with self._converting() if is_to_join else contextlib.nullcontext(), end_all_ranks_on_error():
            if is_to_join:
                with waiting("starting"):
                    self._join(self.rewards.signatures)
            yield

    def _converting(self) -> contextlib.AbstractContextManager[None]:
        from nemo_aligner.generation.kv_cache import usable_memory
        from nemo_aligner.run.loading.pretrained import converting_ahead

        models = {model: self.settings.options_of(model) for model in self._local_models}
        return converting_ahead(models, usable_memory(torch.device("cpu")))

    def _check_models_fit(self) -> None:
        with waiting("checking that the model fits"):
            from nemo_aligner.distributed.launch.quiet_terminal import show_only_notes
            from nemo_aligner.run.loading.pretrained_config import tokenizer_path
            from nemo_aligner.run.template_check import (
                check_chat_template,
                model_may_reason,
                warn_of_call_format,
                warn_of_misreading,
            )

            show_only_notes()
            tokenizers = [tokenizer_path(model, self.settings.options_of(model)) for model in self._local_models]
            for model, tokenizer in zip(self._local_models, tokenizers, strict=True):
                self._layouts[model] = self._layout(model)
                records = chain.from_iterable(file.to_render() for file in self.prompts.files)
                check_chat_template(tokenizer, records, self.settings.form)
                labels, max_length = self.rewards.labels, self.settings.sampling.max_length
                warn_of_misreading(tokenizer, self.settings.prompts, self.settings.form, labels, max_length)
                if compares_calls(self.settings.rewards.targets):
                    warn_of_call_format(tokenizer, self.settings.prompts, self.settings.form)
            if self._has_only_local_models:
                first = str(self.prompts.read(range(1))[0])
                self._show_reward(any(model_may_reason(each, first, self.settings.form) for each in tokenizers))

    def _layout(self, model: str) -> tuple[int, int]:
        """Return a local model's tensor- and pipeline-parallel sizes, leaving GPU memory for reward models."""
        from nemo_aligner.common.device import used_by_others
        from nemo_aligner.offline.layout import parallel_sizes
        from nemo_aligner.run.loading.pretrained_config import config_and_tokenizer, stored_config
        from nemo_aligner.run.memory.inputs import longest_prompt, reward_model_bytes

        settings, config = self.settings, stored_config(config_and_tokenizer(model, self.settings.options_of(model)))
        longest = reserved = 0
        if torch.cuda.device_count() > 0:
            longest = (
                longest_prompt(self.prompts.files, model, config.encoder_seq_length, settings.options_of(model)) or 0
            )
            reserved = max(reward_model_bytes(settings.rewards.sources.values()), used_by_others())
        max_length = self._sampling(model).max_length
        return parallel_sizes(config, settings.resources, max_length, longest, reserved, settings.precision)

    def check(self, model: str, folder: Path) -> None:
        """Raise ConfigError if the work folder has responses from another model, other prompts or other settings.

        Call it on the first process only. If an upgrade has caused the difference, the responses go to a file.
        """
        work = self._work(folder)
        settings = self._sampled_with(model, work)
        if migration.is_caused_by_upgrade(folder / JOB, changed := work.changed(settings), self.settings.carried):
            stop_with_responses(self._folder or folder, self.settings, f"had another {' and '.join(changed)}")
        work.check(settings)

    def sampler(self, model: str, folder: Path) -> Sampler:
        """Return the `Sampler` that samples and scores one model's responses, and saves them in `folder`.

        For a local model, all ranks must call this within `all_ranks`. For an endpoint, this process leaves the process
        group and continues alone.
        """
        if is_endpoint(model):
            work_alone()
        work, selection = self._work(folder), self.settings.selection
        return Sampler(work, self.prompts, selection, self.rewards.scorer, self._sampled_with(model, work))

    def _sampled_with(self, model: str, work: WorkFolder) -> dict[str, object]:
        settings, tools, form = self.settings, self.tools, self.settings.form.identity()
        sampled_with = {
            PROMPT_FILE: work.fingerprints(self.prompts.files),
            "model": self._endpoints[model].name if is_endpoint(model) else _version_of(model),
            **({} if is_endpoint(model) else _versions_of_parts(model, settings.options_of(model))),
            **({} if is_endpoint(model) else self._precision_flags(work)),
            **{name.replace("_", " "): value for name, value in form.items()},
            **{_FLAGS.get(name, f"--{name}"): value for name, value in asdict(self._sampling(model, work)).items()},
            "environment": tools and [tools.description, tools.max_turns],
        }
        return hidden(sampled_with)

    def _sampling(self, model: str, work: WorkFolder | None = None) -> Sampling:
        """Return a model's sampling settings. A default length is that of its saved responses, or fits its context."""
        sampling = self.settings.sampling
        if not self.settings.has_default_length:
            return sampling
        if work is not None and work.has_responses:
            return replace(sampling, max_length=work.sampled_with()["--max-length"])
        if is_endpoint(model):
            return sampling
        from nemo_aligner.run.loading.pretrained_config import config_and_tokenizer, stored_config
        from nemo_aligner.run.policy import context_of

        context = context_of(stored_config(config_and_tokenizer(model, self.settings.options_of(model))))
        return replace(sampling, max_length=min(sampling.max_length, min(context.values()) // 2))

    def _precision_flags(self, work: WorkFolder) -> dict[str, Any]:
        """Return the values of --precision and --rounding: as given, or else those of the folder's saved responses."""
        defaults = {"--precision": default_precision(), "--rounding": chosen_rounding()}
        otherwise = work.sampled_with() if work.has_responses else defaults
        given = {"--precision": self.settings.precision, "--rounding": self.settings.rounding}
        return {flag: value or otherwise[flag] for flag, value in given.items()}

    def _work(self, folder: Path) -> WorkFolder:
        selection, is_vote = self.settings.selection, self.settings.rewards.is_vote
        reward = [*self.rewards.identity, *([selection.num_samples] if is_vote else [])]
        return WorkFolder(folder, reward, selection.identity, self.tools.environment if self.tools else None, is_vote)

    def sample(self, model: str, sampler: Sampler) -> None:
        """Sample and score the responses that the sampler's work folder lacks.

        The model is loaded only if some are missing or unscored.
        """
        if sampler.work.has_responses:
            say(f"continues  {sampler.work.path}")
            journals = map(sampler.work.journal, sampler.pending if self.rewards.scorer and is_first_process() else ())
            if count := sum(journal.num_discarded() for journal in journals):
                note(f"{count:,} {DISCARDED}")
        if not sampler.pending:
            return
        if model in self._endpoints:
            self._sample_from_endpoint(self._endpoints[model], sampler)
            return
        with contextlib.ExitStack() as stack:
            sampler.run(self._load(model, sampler.work, stack))
        if is_first_process() and not sampler.pending:
            shutil.rmtree(sampler.work.path / "model_pretrained", ignore_errors=True)

    def _sample_from_endpoint(self, endpoint: Any, sampler: Sampler) -> None:
        endpoint.resume(sampler.work.usage().total(), sampler.work.has_responses)
        try:
            sampler.run(endpoint, endpoint.status)
            if endpoint.had_server_errors:  # an outage may spare the short control request
                say("retrying the failed prompts once")
                endpoint.begin_pass()
                sampler.run(endpoint, endpoint.status)
        finally:
            if (usage := sampler.work.usage()).total():
                say(
                    f"tokens     {usage['prompt_tokens']:,} prompt and {usage['completion_tokens']:,} completion tokens"
                )

    def _load(self, model: str, work: WorkFolder, stack: contextlib.ExitStack) -> RolloutSource:
        from nemo_aligner.offline.local_model import local_model
        from nemo_aligner.run.loading.model_cache import exported_from
        from nemo_aligner.run.loading.options import NO_OPTIONS
        from nemo_aligner.run.loading.pretrained import archive_for_run

        settings, options = self.settings, self.settings.options_of(model)
        of_run = exported_from(Path(model)) if options == NO_OPTIONS else None
        archive = of_run or archive_for_run(model, work.path / "model", options)
        with waiting(f"loading {model}"):
            may_speculate = not any(map(is_judge, settings.rewards.targets))
            flags = self._precision_flags(work)
            loaded = local_model(
                archive,
                self._sampling(model, work),
                settings.resources,
                self.tools,
                may_speculate,
                self._layouts[model],
                flags["--precision"],
                flags["--rounding"],
            )
            source = stack.enter_context(loaded)
            if is_replica_source() and not is_first_process():  # before the KV cache takes the memory
                with ThreadPoolExecutor() as threads:
                    list(threads.map(FunctionProcess.load, self.rewards.processes))
                self._try_functions()
            return source

    def write(self, sampler: Sampler, outputs: Outputs, rollouts: Path, dataset: Path | None = None) -> Tally:
        """Write the saved responses, the selected dataset and the list of failed prompts, and return their counts."""
        responses = (rollout for group in sampler.groups() for rollout in group)
        self.settings = replace(self.settings, selection=without_failures(self.settings.selection, responses))
        groups = counting(sampler.groups(), "writing", len(self.prompts))
        failed = sibling(dataset or rollouts, "failed")
        with contextlib.ExitStack() as stack:
            staged = [path and stack.enter_context(outputs.writing(path)) for path in (rollouts, dataset, failed)]
            tally = write_dataset(groups, self.settings.selection, *staged, file_row=self.prompts.file_row)
        if self.settings.has_default_length and tally.num_responses:
            tally.default_length = sampler.work.sampled_with()["--max-length"]
        for line in tally.skipped_in_words():
            say(line)
        for _, warning in tally.failed_grades.warnings():
            log.warning(warning)
        if tally.skipped:
            say(f"failed     {outputs.place_of(failed)} lists these prompts with the reasons")
        return tally


def _versions_of_parts(model: str, options: ModelOptions) -> dict[str, str | None]:
    """Return the versions of a model's base model and --chat-template, and its --expert-lora-layout, by name.

    A resumed job compares them with the saved values. A value is None if the model has no base model or the flag is not
    given, which also matches a job that has not stored the value.
    """
    base = base_of(hub.local_model(model, needs_weights=False), options.base_model, needs_weights=False)
    parts = {"base model": base and base.name, "--chat-template": options.chat_template}
    versions = {key: _version_of(name) if name else None for key, name in parts.items()}
    return {**versions, "--expert-lora-layout": options.expert_lora_layout}


def _version_of(model: str) -> str:
    """Return a text that identifies the model's version.

    For a local model it includes the time of the last change, so that a job never mixes two versions.
    """
    path = Path(model)
    if not path.exists():
        return model
    folder = path / "checkpoints" if (path / "checkpoints").is_dir() else path
    changed = max(file.stat().st_mtime for file in (folder.iterdir() if path.is_dir() else [path]))
    return f"{path.resolve()}, modified at {changed:.0f}"
