"""Counts the words of a text in a background job, and mails the result."""
