"""Reads records from JSON, CSV, Parquet and other file formats."""
