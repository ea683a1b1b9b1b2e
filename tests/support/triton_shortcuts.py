"""Spares Triton's interpreter work that has no effect, which is almost half of its time."""

import dataclasses

from triton.runtime import interpreter


def apply():
    _patch_the_language_once_per_launch()
    # The interpreter computes whether an integer overflows, but without `debug` it discards the result.
    builder = interpreter.interpreter_builder
    builder.options = dataclasses.replace(builder.options, sanitize_overflow=builder.options.debug)


def _patch_the_language_once_per_launch():
    """Each call of a device function would search `triton.language` again for functions to replace."""
    launch, patch_language, patched_modules = interpreter.GridExecutor.__call__, interpreter._patch_lang, set()

    def launch_unpatched(*args, **kwargs):
        patched_modules.clear()
        return launch(*args, **kwargs)

    def patch_once(function):
        if function.__module__ not in patched_modules:
            patched_modules.add(function.__module__)
            return patch_language(function)

    interpreter.GridExecutor.__call__, interpreter._patch_lang = launch_unpatched, patch_once
