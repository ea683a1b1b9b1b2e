"""From flags, config files and earlier runs to the settings of a command, each with its origin."""
