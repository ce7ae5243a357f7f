"""Finds nondeterminism in a wrapped service before a cell does.

In: instances of one image, and traffic: a crawl, a HAR file or a recording.
Out: each divergence with its request, its first differing bytes and its likely cause; warnings about stated limits;
     the settings that have cured a finding in a trial.
Owns: the transcript of the reference run, in a temporary directory.
Never: sends anything to a cell or to the network, or proves that a service is deterministic.
Source: docs/serve/wrap.md#rehearse.

`runner` makes one rehearsal, and `confirmation` checks in it that a server is replaceable. `remedies` proposes settings
for its findings, `trials` repeats its `session` with them, `cures` judges the results and chooses the next trial,
and `settings` edits the description.
"""
