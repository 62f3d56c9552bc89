"""The dictionary that `Client.get_dict` returns."""

from collections.abc import Iterator, KeysView
from typing import Any


def _encoded(key: Any) -> Any:
    return key.encode() if isinstance(key, str) else key


class KeyDict(dict[Any, bytes]):
    """A dictionary whose keys are bytes. As in every call of the client, a str stands for its UTF-8
    encoding."""

    def __getitem__(self, key: Any) -> bytes:
        return super().__getitem__(self._stored(key))

    def __setitem__(self, key: Any, value: bytes) -> None:
        super().__setitem__(self._stored(key), value)

    def __delitem__(self, key: Any) -> None:
        super().__delitem__(self._stored(key))

    def __contains__(self, key: object) -> bool:
        return super().__contains__(self._stored(key))

    def get(self, key: Any, default: Any = None, /) -> Any:
        return super().get(self._stored(key), default)

    def pop(self, key: Any, /, *default: Any) -> Any:
        return super().pop(self._stored(key), *default)

    def setdefault(self, key: Any, default: Any = None, /) -> Any:
        return super().setdefault(self._stored(key), default)

    def keys(self) -> Any:
        return _Keys(self)

    def copy(self) -> KeyDict:
        return KeyDict(self)

    def _stored(self, key: Any) -> Any:
        """Return the form in which `key` is stored: as given if the dictionary has it, and otherwise encoded.
        `update` and `|=` bypass these methods, so the program may have added str keys of its own."""
        return key if super().__contains__(key) else _encoded(key)


class _Keys(KeysView[bytes]):
    def __reversed__(self) -> Iterator[bytes]:
        return iter([*self][::-1])
