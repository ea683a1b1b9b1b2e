"""Every kind of reward behind one `Scorer` interface; `arguments.py` and `texts.py` define a function's input."""
