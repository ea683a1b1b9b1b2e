"""A differential test of the model class against plain PyTorch on transformers; tests/models/test_combinations.py."""
