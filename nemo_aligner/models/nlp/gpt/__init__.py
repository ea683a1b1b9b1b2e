"""`MegatronGPTRSModel`, the GPT reward model, and their parts."""
