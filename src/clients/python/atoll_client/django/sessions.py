"""A session backend for Django: `SESSION_ENGINE = "atoll_client.django.sessions"`.

A session is two registers, and exists only while both exist. The `data` register is rewritten by
saves. The `active` register is written once, and saves only extend its TTL. A delete wins over a
concurrent extension, so a save in another region cannot undo a logout.
"""

import hashlib
from typing import Any

from django.conf import settings
from django.contrib.sessions.backends.base import CreateError, SessionBase, UpdateError
from django.core.exceptions import ImproperlyConfigured

from .._adapters import TTL_SECONDS_MAX, Connection
from .._errors import PreconditionFailed
from .._values import Read
from .._write import Write


class SessionStore(SessionBase):
    """Uses the setting `SESSION_ATOLL`, which has the same `LOCATION` and `OPTIONS` as a cache."""

    def __init__(self, session_key: str | None = None) -> None:
        super().__init__(session_key)
        config = getattr(settings, "SESSION_ATOLL", {})
        if "LOCATION" not in config:
            raise ImproperlyConfigured('set SESSION_ATOLL = {"LOCATION": [...]} to the URLs of Atoll nodes')
        self._connection = Connection(config["LOCATION"], "django-sessions", config.get("OPTIONS", {}))
        # The session key and the serialized data that were last loaded or saved.
        self._stored: tuple[str, bytes] | None = None

    def exists(self, session_key: str | None) -> bool:
        return bool(session_key and self._read(session_key))

    def load(self) -> dict[str, Any]:
        # Errors propagate, because an empty session would make the middleware delete the cookie.
        session_key = self.session_key
        encoded = session_key and self._read(session_key)
        if not session_key or not encoded:
            self._session_key = None
            return {}
        data: dict[str, Any] = self.decode(encoded)
        self._stored = session_key, self.serializer().dumps(data)
        return data

    def create(self) -> None:
        while True:
            self._session_key = self._get_new_session_key()  # type: ignore[attr-defined]
            try:
                self.save(must_create=True)
            except CreateError:
                continue
            self.modified = True
            return

    def save(self, must_create: bool = False) -> None:
        # Loading clears an unknown key, so a client cannot choose the key of a new session.
        data = self._get_session(no_load=must_create)  # type: ignore[attr-defined]
        session_key = self.session_key
        if session_key is None:
            return self.create()
        ttl = min(int(self.get_expiry_age()), TTL_SECONDS_MAX)
        if ttl <= 0:
            return None if must_create else self.delete()
        active_key, data_key = _record_keys(session_key)
        stored = session_key, self.serializer().dumps(data)
        put_data = Write.put(data_key, self.encode(data)).ttl_seconds(ttl)
        if must_create:
            self._insert(session_key, Write.put(active_key, "").ttl_seconds(ttl), put_data)
        else:
            # Rewriting unchanged data would discard the changes of a concurrent request.
            is_unchanged = stored == self._stored and not self.modified
            update = Write.expire("register", data_key, ttl) if is_unchanged else put_data
            extension, _ = self._connection.repeatable_batch(
                [Write.expire("register", active_key, ttl), update]
            )
            if extension.version is None:
                self._connection.repeatable_batch([Write.delete("register", data_key)])
                raise UpdateError
        self._stored = stored

    def delete(self, session_key: str | None = None) -> None:
        if session_key := session_key or self.session_key:
            self._connection.repeatable_batch(
                [Write.delete("register", key) for key in _record_keys(session_key)]
            )

    @classmethod
    def clear_expired(cls) -> None:
        """Does nothing, because Atoll purges expired sessions."""

    def _read(self, session_key: str) -> str | None:
        reads = [Read("register", key) for key in _record_keys(session_key)]
        active, data = self._connection.records.read_many(reads)
        return data.value.decode() if active and data else None

    def _insert(self, session_key: str, put_active: Write, put_data: Write) -> None:
        if self._connection.allows_preconditions:
            put_active = put_active.if_absent()
        elif self.exists(session_key):
            raise CreateError
        try:
            self._connection.repeatable_batch([put_active, put_data])
        except PreconditionFailed:
            raise CreateError from None


def _record_keys(session_key: str) -> tuple[str, str]:
    # The hash accepts any cookie value, and keeps session keys out of listings, feeds and logs.
    digest = hashlib.sha256(session_key.encode(errors="surrogatepass")).hexdigest()
    return f"session:{{{digest}}}:active", f"session:{{{digest}}}:data"
