"""The auction site that a cell replicates: an ordinary Flask application that uses SQLAlchemy.

In:     HTTP requests for the RUBiS servlet URLs, with the agreed context in three headers.
Out:    HTML pages; database changes.
Owns:   the pages with their validation and text, the templates, the style sheet and the images.
Never:  reads a clock or a random source; lets the database choose an id, a sort order or a rounding; depends on which
        database it uses.
Source: RUBiS; SPARE §4.10.1.
"""
