"""Finds the answer in a response and in a reference, and compares the two. The graders share these modules."""
