"""Decides when a reply and its update become stable, that is, confirmed by enough domains to be used.

In: votes (domain, sequence number, digest); values and stable notices from peers; `T` and `f'` from the cell state.
Out: stable results; the updates of the stable prefix, in order; contradictions; votes that cannot complete.
Owns: the stability rule (`vote_count`, applied by `voter`); its best-effort variant (`split_votes`, `settling_voter`);
      the exchange of votes and values with peers (`catch_up`, `value_exchange`).
Never: counts two votes of one domain on one request, or changes a role.

A value is the pair of reply and update; a vote is its digest. A request is open until it is stable.

Source: SPARE §4.3.2, §4.8.3.
"""
