"""The weights of Hugging Face folders, for policies and reward models: their files, quantization and PEFT adapters."""
