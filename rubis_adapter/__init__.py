"""RUBiS, the eBay-like auction benchmark of the case study, adapted to run in a cell.

In:     raw HTTP requests with their agreed sequence number, time and seed; updates; snapshot parts.
Out:    canonical HTTP replies; row images as updates; snapshot parts.
Owns:   the auction site (`auction`), its tables (`schema`) and processes (`tiers`), the update manager, the adapter,
        the data sets (`population`) and the emulated users (`client_emulator`).
Never:  is imported by the replica manager or by agreement; uses the wall clock or its own random source for a reply.
Source: SPARE §4.10.

The schema leaves no choice to the database: it has no defaults, triggers, foreign keys or `NULL`. A cascade, for
example, would change rows unseen. An update consists of the changed rows, read back before the commit. This adds one
query to a write, and one for each changing statement whose row the page has not locked, so a service that writes
thousands of rows per request should use the database's log instead. What cannot be read back is refused: raw SQL,
upserts, changed keys, savepoints and a second writing transaction.

The adapter answers everything on which web servers differ. A replica warms up before it reports ready, so that a
slow first request does not get it suspected.
"""
