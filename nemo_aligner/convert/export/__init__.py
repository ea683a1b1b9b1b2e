"""Writes a `.nemo` archive as a Hugging Face folder or a PEFT adapter, with its model card and Modelfile."""
