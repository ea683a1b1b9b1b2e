"""Calls a user's reward function.

A response passes through `scorer`, `scoring`, `process`, `worker` and `call`, in that order. `signature` says what the
function takes, and `rewards.texts` what it sees of a response.
"""
