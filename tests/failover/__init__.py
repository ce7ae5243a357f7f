"""A primary and its standby as cells of processes, which lose a site under load."""
