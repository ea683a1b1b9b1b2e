"""The built-in rewards, such as `math`, `python_tests` and `judge`."""
