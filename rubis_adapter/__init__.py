"""RUBiS, the eBay-like auction benchmark of the case study, adapted to run in a cell.

In:     raw HTTP requests with their agreed sequence number, time and seed; updates; snapshot parts.
Out:    canonical HTTP replies; row images as updates; snapshot parts.
Owns:   the auction site (`auction`), its tables (`schema`) and processes (`tiers`), the update manager, the adapter,
        the data sets (`population`) and the emulated users (`client_emulator`).
Never:  is imported by the replica manager or by agreement; uses the wall clock or its own random source for a reply.
Source: SPARE §4.10.
"""
