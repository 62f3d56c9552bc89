"""Unpacks the project's own archives."""

import tarfile


def unpack(path, directory):
    with tarfile.open(path) as archive:
        archive.extraction_filter = getattr(tarfile, "data_filter", None)  # Debian 12's Python lacks it
        archive.extractall(directory)
