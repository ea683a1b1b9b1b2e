"""Runs graders that were saved from OpenAI's reinforcement fine-tuning. The reward itself is in `reward.py`."""
