"""Commands for keys, leases, locks and watches."""
