"""The operator's library for `pbft` and `rebft`."""
