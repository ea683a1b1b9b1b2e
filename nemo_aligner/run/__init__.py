"""Turns a configuration into a started run: checks, the memory plan, launching, and ownership of files."""
