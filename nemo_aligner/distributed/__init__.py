"""What ranks exchange and agree on, including failures and stop requests."""
