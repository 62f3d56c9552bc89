"""The error for input that `setup`, `deliver` and `teardown` cannot work with."""

from clientctl.tools.certificates.ca import CertificatesRefused


class InvalidSetup(CertificatesRefused):
    """The description, a folder, a flag or the software is wrong. The text is a one-line message for the
    operator. Callers catch the base class, which covers the directory's certificates too."""
