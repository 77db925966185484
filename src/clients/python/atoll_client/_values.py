"""Results of reads, writes and watches."""

import json
from dataclasses import dataclass
from datetime import datetime
from typing import Any, Generic, Literal, NamedTuple, TypeVar

RecordType = Literal["register", "counter", "set", "map", "flag", "bounded_counter", "sorted_set"]
CollectionType = Literal["set", "map", "sorted_set"]

T = TypeVar("T")


def from_json(kind: type[T], fields: dict[str, Any], **overrides: Any) -> T:
    """Creates a dataclass. Ignores unknown fields, which newer nodes may add."""
    return kind(**{name: fields.get(name) for name in kind.__annotations__} | overrides)


def address(record_type: RecordType, key: str, part: str | None) -> dict[str, str]:
    """Returns the JSON fields that identify a record, or one member or field of a record."""
    fields = {"type": record_type, "key": key}
    if part is not None:
        fields["field" if record_type == "map" else "member"] = part
    return fields


class Read(NamedTuple):
    """A record for `Namespace.read_many`. A set, map or sorted set needs a member or field as `part`."""

    record_type: RecordType
    key: str
    part: str | None = None


@dataclass(frozen=True)
class Sibling:
    """One of the concurrent versions of a register. `version` is opaque and sorts by time."""

    value: bytes
    content_type: str
    region: str
    version: str


@dataclass(frozen=True)
class Register:
    """The contents of a register.

    Attributes:
        value: The value, or the newest value if the register has siblings.
        etag: Entity tag for `Write.if_match`.
        context: Causal context for `Write.context`. Empty unless the namespace keeps siblings.
        siblings: All concurrent versions, newest first. Empty if there is no conflict or they were merged.
        merged_by: The merge handler, if it computed the value. `context` then covers all merged siblings.
    """

    value: bytes
    content_type: str
    etag: str
    context: str
    siblings: list[Sibling]
    merged_by: str | None = None

    def json(self) -> Any:
        """Parses the value as JSON."""
        return json.loads(self.value)


@dataclass(frozen=True)
class Entry:
    """A result of `Namespace.read_many` or `Namespace.entries`.

    Attributes:
        value: A register's bytes, a counter's total, a flag's state, a field's JSON, a score, or True
            for a set member. For a register with siblings, the newest value.
        expires_at: None if the value has no TTL.
        content_type: Empty except for a register.
        context: As in `Register`.
        siblings: As in `Register`.
    """

    key: str
    value: Any
    etag: str
    expires_at: datetime | None
    content_type: str
    context: str
    siblings: list[Sibling]


@dataclass(frozen=True)
class CollectionSize:
    """The number of members or fields. `expires_at` is set if the whole collection has a TTL."""

    size: int
    expires_at: datetime | None


@dataclass(frozen=True)
class Versioned(Generic[T]):
    """A counter, flag, map field or score. `etag` is None for a counter that does not exist."""

    value: T
    etag: str | None

    def __bool__(self) -> bool:
        return bool(self.value)


@dataclass(frozen=True)
class WriteResult:
    """The result of a write. A field is None if it does not apply, or without permission to read.

    Attributes:
        version: An opaque version that sorts by time. None if nothing changed.
        value: The counter's new value in the region that applied the write.
        added: Number of new set members.
        removed: Number of removed members or fields.
        values: The new value of each incremented field or score.
    """

    version: str | None
    etag: str | None
    value: int | None
    added: int | None
    removed: int | None
    values: dict[str, int | float] | None = None


@dataclass(frozen=True)
class ListedKey:
    """A record in a listing. `size` counts its bytes, members or fields."""

    key: str
    size: int


@dataclass(frozen=True)
class ObjectInfo:
    """An object that matches a search. `last_modified` is an RFC 3339 time."""

    key: str
    size: int
    content_type: str | None
    last_modified: str
    tags: dict[str, str]
    metadata: dict[str, str]


@dataclass(frozen=True)
class Change:
    """The resulting value of one register, counter, flag, member, map field or object version.

    Attributes:
        op: `expire` reports that the TTL of a whole set, map or sorted set was changed or removed.
        part: The member, map field or object version ID.
        value: A register's bytes, a counter's total, a flag's state, a field's JSON or a score.
        details: The whole event, including `region`, `time`, `conflict`, `siblings` and `object`.
        expires_at: None if there is no TTL.
    """

    op: Literal["put", "delete", "expire"]
    record_type: RecordType | Literal["object"]
    key: str
    part: str | None
    value: Any
    details: dict[str, Any]
    expires_at: datetime | None = None


@dataclass(frozen=True)
class Checkpoint:
    """A position from which a feed can resume. `snapshot` is true during the initial snapshot.

    A consumer that stores its position must store each checkpoint before it applies later events,
    because a reconnect can rewind the cursor.
    """

    cursor: str
    snapshot: bool
