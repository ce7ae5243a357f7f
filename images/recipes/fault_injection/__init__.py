"""Code for fault-injecting image variants. It runs in guests, so it needs only Python 3.11 and its standard library.

Never: is included in an image without `fault_injection = true`.
"""
