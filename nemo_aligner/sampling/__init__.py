"""What all commands share between a source and a reward: the sampling budget, scoring, selection and the journal."""
