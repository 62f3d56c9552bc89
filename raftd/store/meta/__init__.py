"""Identity, membership, term and vote."""
