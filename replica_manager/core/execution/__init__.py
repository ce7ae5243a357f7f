"""Sends ordered requests and stable updates to the local domains, and tracks what they have answered.

In:     accepted requests in sequence order, stable updates, and the answers of domains.
Out:    frames for domains, requests to pause or resume them, and progress reports.
Owns:   the request log, the update buffer, one feed per local domain, and the rules for dropping old data.
Never:  interprets a payload, counts votes, or decides roles.
Source: SPARE §4.3.1, §4.3.2.
"""
