"""Encodings: protobuf's wire format, msgpack and text files."""
