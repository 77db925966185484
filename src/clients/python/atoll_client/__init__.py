"""A client for Atoll's record API. Start with `Client`, or with `AsyncClient` for asyncio."""

from ._client import AsyncClient, Client, Namespace
from ._config import Config, Consistency
from ._errors import (
    AtollError,
    ConnectionLost,
    MergeFailed,
    OutcomeUnknown,
    PreconditionFailed,
    Rejected,
    Unreachable,
)
from ._namespace import AsyncNamespace
from ._values import (
    Change,
    Checkpoint,
    CollectionSize,
    CollectionType,
    Entry,
    ListedKey,
    ObjectInfo,
    Read,
    RecordType,
    Register,
    Sibling,
    Versioned,
    WriteResult,
)
from ._write import Write

__all__ = [
    "AsyncClient", "AsyncNamespace", "AtollError", "Change", "Checkpoint", "Client", "CollectionSize",
    "CollectionType", "Config", "ConnectionLost", "Consistency", "Entry", "ListedKey", "MergeFailed",
    "Namespace", "ObjectInfo", "OutcomeUnknown", "PreconditionFailed", "Read", "RecordType", "Register",
    "Rejected", "Sibling", "Unreachable", "Versioned", "Write", "WriteResult",
]  # fmt: skip
