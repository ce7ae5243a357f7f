"""The commands `spare demo`, `spare chaos` and `spare bench`.

They are registered in the entry point group `spare.commands`, so the product does not import this package.
`spare --help` loads these modules: import anything heavy inside the command that needs it.
"""
