"""Size limits for the input of commands. They are separate from `clientctl.config`, which is slow to
import."""

from typing import Final

VALUE_BYTES_MAX: Final = 64 << 20
"""The largest value that `put` reads from standard input. Servers have lower limits of their own."""
PASSWORD_BYTES_MAX: Final = 4096
"""The longest password line read from standard input."""
TXN_SCRIPT_BYTES_MAX: Final = 32 << 20
"""The longest input of `txn`: the largest request that a node can take, with an escape for each byte."""
LINE_WORDS_MAX: Final = 1000
"""The most words in a line of `txn` or of an interactive watch."""
TXN_SECTION_LINES_MAX: Final = 10_000
"""The most conditions or operations in a section of `txn`, which is the most that a node can take."""
WATCH_LINE_BYTES_MAX: Final = 1 << 20
"""The longest input line of an interactive watch."""
