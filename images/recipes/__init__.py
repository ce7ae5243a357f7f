"""The recipes that ship with SPARE (`NAME.toml`) and their files, including the fault injection layer."""
