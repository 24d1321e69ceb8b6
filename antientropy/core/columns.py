"""The operations that all tables of numpy columns share."""

from collections.abc import Sequence
from typing import Any, ClassVar, Self

import numpy as np
from numpy.typing import DTypeLike, NDArray


class Columns:
    """The base of a dataclass whose fields are arrays, each with one entry for each of n items."""

    __slots__ = ()
    __match_args__: ClassVar[tuple[str, ...]]
    dtypes: ClassVar[tuple[DTypeLike, ...]]
    """The type of an entry of each array. That of an array of shape (n, 2) is ``(np.uint64, 2)``."""

    def __len__(self) -> int:
        """Return the number of items."""
        return len(getattr(self, self.__match_args__[0]))

    @property
    def columns(self) -> list[NDArray[Any]]:
        """The arrays, in the order of the constructor's arguments."""
        return [getattr(self, name) for name in self.__match_args__]

    @classmethod
    def zero(cls, count: int) -> Self:
        """Return `count` items whose entries are all zero."""
        return cls(*[np.zeros(count, dtype) for dtype in cls.dtypes])

    @classmethod
    def empty(cls) -> Self:
        """Return no items."""
        return cls.zero(0)

    @classmethod
    def concatenate(cls, parts: Sequence[Self]) -> Self:
        """Return the items of all `parts`, in the given order."""
        if len(parts) <= 1:
            return parts[0] if parts else cls.empty()
        return cls(*[np.concatenate([getattr(part, name) for part in parts]) for name in cls.__match_args__])

    def take(self, where: NDArray[np.bool_] | NDArray[np.integer] | slice) -> Self:
        """Return the items that a mask of shape (n,), an index array or a slice selects."""
        return type(self)(*[getattr(self, name)[where] for name in self.__match_args__])

    def put(self, where: NDArray[np.bool_] | NDArray[np.integer] | slice, items: Self) -> None:
        """Overwrite the selected items with `items`, in order."""
        for name in self.__match_args__:
            getattr(self, name)[where] = getattr(items, name)

    def equals(self, other: Self) -> bool:
        """Return True if all items equal those of `other`."""
        return all(map(np.array_equal, self.columns, other.columns))
