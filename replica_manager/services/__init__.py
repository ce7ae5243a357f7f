"""Operator tools for wrapped services: checking, building, running and rehearsing them.

In: a service description, or the image that was built from it.
Out: findings about the description, an image, a new site's files, or an instance that runs outside any cell.
Never: takes part in a running cell.
"""
