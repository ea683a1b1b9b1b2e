"""Reads what earlier releases stored, and returns it in today's form."""
