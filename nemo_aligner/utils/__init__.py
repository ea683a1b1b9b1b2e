"""Only names that NeMo-Aligner scripts import."""
