"""The words of `endpoint health`, which its fast start shares. This module avoids slow imports."""


def duration(seconds: float) -> str:
    """Format a time as Go does, to the microsecond: `1.215ms`, `5.000642s`."""
    if seconds < 1e-3:
        return f"{seconds * 1e6:.3f}".rstrip("0").rstrip(".") + "µs"
    if seconds < 1:
        return f"{seconds * 1e3:.3f}".rstrip("0").rstrip(".") + "ms"
    return f"{seconds:.6f}".rstrip("0").rstrip(".") + "s"


def healthy_line(endpoint: str, took_s: float) -> bytes:
    text = f"{endpoint} is healthy: successfully committed proposal: took = {duration(took_s)}\n"
    return text.encode("utf-8", "surrogateescape")
