"""Write operations."""

import base64
import json
import math
from collections.abc import Iterable, Mapping
from typing import Any, Self

from ._values import RecordType, address


class Write:
    """A write for `Namespace.write` or `Namespace.batch`. Each option returns a modified copy.

    >>> lease = Write.put("leader", "worker-7").if_absent().ttl_seconds(30)
    """

    def __init__(self, **operation: Any) -> None:
        self.operation = operation

    @classmethod
    def put(cls, key: str, value: bytes | str) -> Self:
        """Stores up to 1 MiB in a register. Text is stored as UTF-8."""
        if isinstance(value, str):
            return cls.put(key, value.encode()).content_type("text/plain; charset=utf-8")
        return cls(type="register", op="put", key=key, value_base64=base64.b64encode(value).decode())

    @classmethod
    def put_json(cls, key: str, value: Any) -> Self:
        """Stores a value in a register as JSON."""
        return cls.put(key, json.dumps(value, allow_nan=False)).content_type("application/json")

    @classmethod
    def increment(cls, key: str, amount: int = 1) -> Self:
        """Adds a positive or negative amount to a counter."""
        return cls(type="counter", op="add", key=key, add=amount)

    @classmethod
    def create_bounded(cls, key: str, value: int, floor: int = 0) -> Self:
        """Creates a counter that never drops below `floor`. Is rejected with `conflict` if it exists."""
        return cls(type="bounded_counter", op="create", key=key, value=value, floor=floor)

    @classmethod
    def add_bounded(cls, key: str, amount: int) -> Self:
        """Adds to a bounded counter.

        A negative amount is rejected with `sold_out` at the floor, or with `rights_unavailable` if
        the remaining rights are unreachable or frozen.
        """
        return cls(type="bounded_counter", op="add", key=key, add=amount)

    @classmethod
    def add_members(cls, key: str, members: Iterable[str]) -> Self:
        """Adds members to a set."""
        return cls(type="set", op="update", key=key, add=_names(members))

    @classmethod
    def remove_members(cls, key: str, members: Iterable[str]) -> Self:
        """Removes members from a set. A concurrent addition wins."""
        return cls(type="set", op="update", key=key, remove=_names(members))

    @classmethod
    def set_fields(cls, key: str, fields: Mapping[str, Any]) -> Self:
        """Writes JSON values to fields of a map."""
        return cls(type="map", op="update", key=key, set=dict(fields))

    @classmethod
    def remove_fields(cls, key: str, fields: Iterable[str]) -> Self:
        """Removes fields from a map. A concurrent update wins."""
        return cls(type="map", op="update", key=key, remove=_names(fields))

    @classmethod
    def increment_fields(cls, key: str, amounts: Mapping[str, float]) -> Self:
        """Adds to numeric fields of a map. A missing field counts as 0, and a field keeps its TTL.

        Is rejected with `conflict` if a field is not a number.
        """
        return cls(type="map", op="update", key=key, increment=_finite(amounts))

    @classmethod
    def set_scores(cls, key: str, scores: Mapping[str, float]) -> Self:
        """Adds members to a sorted set, or replaces their scores."""
        return cls(type="sorted_set", op="update", key=key, set=_finite(scores))

    @classmethod
    def increment_scores(cls, key: str, amounts: Mapping[str, float]) -> Self:
        """Adds to scores in a sorted set. A missing member starts at 0."""
        return cls(type="sorted_set", op="update", key=key, increment=_finite(amounts))

    @classmethod
    def remove_scores(cls, key: str, members: Iterable[str]) -> Self:
        """Removes members from a sorted set. A concurrent update wins."""
        return cls(type="sorted_set", op="update", key=key, remove=_names(members))

    @classmethod
    def set_flag(cls, key: str, enabled: bool) -> Self:
        """Enables or disables a flag. A concurrent enable wins."""
        return cls(type="flag", op="put", key=key, enabled=enabled)

    @classmethod
    def delete(cls, record_type: RecordType, key: str) -> Self:
        """Deletes a whole record, if it exists."""
        return cls(type=record_type, op="delete", key=key)

    @classmethod
    def expire(cls, record_type: RecordType, key: str, seconds: int, *, part: str | None = None) -> Self:
        """Sets the TTL of a record, or of the member or field `part`, without changing its value.

        If the target does not exist, nothing changes and the result's `version` is None.
        """
        return cls(op="expire", ttl_seconds=seconds, **address(record_type, key, part))

    @classmethod
    def persist(cls, record_type: RecordType, key: str, *, part: str | None = None) -> Self:
        """Removes the TTL of a record, member or field. The result is the same as for `expire`."""
        return cls(op="expire", ttl_seconds=None, **address(record_type, key, part))

    def content_type(self, content_type: str) -> Self:
        """Sets the content type of a register."""
        return self._with(content_type=content_type)

    def ttl_seconds(self, seconds: int) -> Self:
        """Expires the written values after this time."""
        return self._with(ttl_seconds=seconds)

    def if_match(self, etag: str | None) -> Self:
        """Requires the record, member or field to have this entity tag, or to be absent for None.

        Preconditions hold across regions only at `strong` consistency.
        """
        return self.if_absent() if etag is None else self._with(if_match=etag)

    def if_present(self) -> Self:
        """Requires that the record, member or field exists."""
        return self._with(if_match="*")

    def if_absent(self) -> Self:
        """Requires that the record, member or field does not exist."""
        return self._with(if_none_match="*")

    def context(self, context: str) -> Self:
        """Replaces only the versions of a register that were read with this causal context."""
        return self._with(context=context)

    def _with(self, **options: Any) -> Self:
        return type(self)(**self.operation | options)


def _finite(numbers: Mapping[str, float]) -> dict[str, float]:
    for name, number in numbers.items():
        if not math.isfinite(number):
            raise ValueError(f"the number for {name!r} is {number}, but must be finite")
    return dict(numbers)


def _names(names: Iterable[str]) -> list[str]:
    if isinstance(names, str):
        raise TypeError("expected a collection of names, not a single string")
    return list(names)
