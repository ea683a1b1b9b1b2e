"""Import of Hugging Face and GGUF models, and export to Hugging Face."""
