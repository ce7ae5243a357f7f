"""The judgement of health, and what it is made from."""
