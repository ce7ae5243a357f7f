"""Emulated users of the example services: WordPress, MediaWiki, DokuWiki and Django.

In: a function that sends one HTTP request as bytes and returns the reply as bytes (`client.Send`).
Out: the requests of a user who logs in, creates, edits, uploads, searches and reads (`flows.run_flow`).
Owns: the check of every reply, `spare demo --service`, and `spare bench services`.
Never: a clock or unseeded randomness in a flow. Equal replies lead to equal requests.
"""
