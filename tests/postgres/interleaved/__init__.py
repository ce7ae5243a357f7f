"""Runs interleaved sessions against a cell and against PostgreSQL alone, and compares every answer.

A seed determines a history. Most of it is single statements of three sessions, whose open transactions give way to
each other. Between them are episodes, in which sessions wait for locks, time out, are canceled, or lose their roles.
The cell must give PostgreSQL's answer, or an error that docs/internals/rules/postgresql.md permits in that situation.

A history leaves out the differences that docs/serve/postgresql.md lists. Transactions that use the same rows meet
on a `stage`: in random order (`writers`), in fixed orders (`scripts`), and at the same time (`parallel`).
"""
