"""The subcommands. Each has `add_arguments(parser)`, `main(options)`, and its help as docstring."""
