# Serve a Python reward function over HTTP: examples/nlp/gpt/serve_python_reward.py
reward:
  target: null # required: package.module.function or path/to/file.py:function
  kwargs: null # constant keyword arguments for the function, {name: value}
  timeout_s: 600 # for one call; then its responses are judged singly, and those that take as long are not judged
  first_timeout_s: 1200 # for importing the function, and for its first call
  total_timeout_s: 3600 # for a request, with all calls and pauses after a judge's service refused some
  sees: auto # answer: responses without their reasoning; full: with it; auto: as its reward_sees says, or else answer

# required: the policy's tokenizer, as a .nemo archive, the folder it was extracted to, or a Hugging Face folder
tokenizer: null
# Same as in the trainer's sampling_params. Finished responses are cut where their end string begins before scoring.
end_strings: ["<|endoftext|>", "<extra_id_1>"]

# the endpoint, http://<address>:<port>
inference:
  address: 127.0.0.1 # this machine only; 0.0.0.0: open to everyone who can reach this machine
  port: 5555
  model_name: reward_model
  max_queue_delay_microseconds: 2000 # how long a request may wait to be batched with others
  max_request_tokens: 4194304 # maximum of rows times width in a request
