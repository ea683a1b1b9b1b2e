"""Language models, at the import path that NeMo-Aligner scripts use."""
