"""The intervals and limits of certificate handling."""

from typing import Final

CERTIFICATES_POLL_S: Final = 5.0
"""How often certificate files are checked for changes, and open streams for expired or revoked certificates.
A revocation takes full effect within twice this."""
RECONNECT_BEFORE_EXPIRY_S: Final = 3 * CERTIFICATES_POLL_S
"""A client is made to reconnect this long before its certificate expires, so that it presents a renewed
one."""

RENEWAL_DUE: Final = 1 / 3
"""A certificate with less than this fraction of its lifetime left triggers a warning, and is renewed by
`clientctl certs renew`."""
NOT_RELOADED: Final = "certificates not reloaded"
"""The prefix of the warning that a server gives when it has refused new certificate files."""
