"""The model classes, built on NeMo's."""
