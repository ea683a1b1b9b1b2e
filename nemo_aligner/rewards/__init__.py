"""Every kind of reward behind one `Scorer` interface; the folders have the kinds."""
