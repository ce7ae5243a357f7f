"""Generates the auction site's data sets: regions, categories, users, auctions, bids, comments and purchases.

In:     the name of a data set, a seed, and the agreed start time to which all dates are relative.
Out:    a stream of rows per table; a loaded database, or bulk files for loading one during an image build.
Owns:   the sizes, names, proportions, distributions and texts of the data sets (`data_sets`, `vocabulary.toml`).
Never:  reads a clock or a global random source; keeps a whole table in memory; writes while the service runs.
Source: SPARE §4.11.1; RUBiS's data sets.
"""
