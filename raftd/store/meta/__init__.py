"""A member's persistent metadata: its identity, the membership, the term and the vote."""
