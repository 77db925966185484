"""Exceptions."""

import json


class AtollError(Exception):
    """A failed call. A record write had no effect unless the error is `OutcomeUnknown`."""

    is_temporary = False
    may_have_run = False
    retry_after = 0.0


class Unreachable(AtollError):
    """No connection could be established."""

    is_temporary = True


class ConnectionLost(AtollError):
    """The response timed out, was interrupted or could not be parsed."""

    is_temporary = may_have_run = True


class Rejected(AtollError):
    """An error response.

    Attributes:
        status: The HTTP status.
        code: A stable code such as `forbidden`. Empty if the response came from a proxy.
        problem: All fields of the response.
        regions: The regions that store the namespace, if the response is a redirect.
    """

    def __init__(self, status: int, body: bytes, retry_after: str = "") -> None:
        super().__init__(status, body, retry_after)
        try:
            self.problem = dict(json.loads(body))
        except (TypeError, ValueError):
            self.problem = {"detail": repr(body[:200])}
        self.status = status
        self.code = str(self.problem.get("code", ""))
        regions = self.problem.get("regions")
        self.regions = list(map(str, regions)) if status == 307 and isinstance(regions, list) else []
        self.retry_after = float(retry_after) if retry_after.isdecimal() else 0.0
        # An exceeded quota has status 507, but is a definite rejection.
        is_failure = status >= 500 and self.code != "quota_exceeded"
        self.is_temporary = status == 429 or is_failure or self.code == "wrong_region"
        reports_outcome = self.code in ("overloaded", "unavailable", "rights_unavailable", "timeout")
        self.may_have_run = bool(self.problem.get("committed_locally")) or (is_failure and not reports_outcome)

    def __str__(self) -> str:
        return f"{self.problem.get('detail', '')} ({self.code or 'unexpected response'}, HTTP {self.status})"


class PreconditionFailed(Rejected):
    """An `if_match` or `if_absent` condition does not hold."""


class MergeFailed(AtollError):
    """The namespace's merge handler failed. The versions remain available from `get_siblings`.

    Attributes:
        reason: A stable code, such as `out_of_fuel`.
    """

    def __init__(self, reason: str, detail: str) -> None:
        super().__init__(reason, detail)
        self.reason = reason

    def __str__(self) -> str:
        return str(self.args[1])


class OutcomeUnknown(AtollError):
    """A write may or may not have been applied.

    To apply it exactly once, repeat it through `client.in_region(error.region)` with
    `idempotency_key=error.idempotency_key`.
    """

    may_have_run = True

    def __init__(self, region: str, idempotency_key: str) -> None:
        super().__init__(region, idempotency_key)
        self.region = region
        self.idempotency_key = idempotency_key

    def __str__(self) -> str:
        return f"the write with idempotency key {self.idempotency_key} may have been applied in {self.region}"
