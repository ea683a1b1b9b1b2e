"""`python -m nemo_aligner` runs the command `megatron-rs`."""

import os
import sys

if __name__ == "__main__":
    # As for the installed command, a file in the working directory must not take the place of a library's module.
    if sys.path[0] == os.getcwd() != os.path.dirname(os.path.dirname(__file__)):
        del sys.path[0]
    from nemo_aligner.commands.main import console_script

    console_script()
