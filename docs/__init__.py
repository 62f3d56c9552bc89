"""The manual. Only `generators` has code."""
