"""The probes that judge a network: during a run, in `compare`, and in `audit`."""
