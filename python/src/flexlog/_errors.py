"""An exception for each way in which a caller reacts to a problem of the API."""

from ._values import Json, SeqNum, number_of


class Error(Exception):
    """A request failed. Its text says what is wrong and what to do."""

    def __init__(self, problem: Json) -> None:
        super().__init__(problem)
        self.problem = problem
        """All fields, as in the API's `application/problem+json`."""
        self.code: str = problem["code"]
        self.detail: str = problem["detail"]
        self.next_step: str = problem["next_step"]
        self.retryable: bool = problem.get("retryable", False)
        """The same call may succeed later, and repeating it doubles nothing."""

    def __str__(self) -> str:
        return f"{self.detail.rstrip('.')}. {self.next_step[:1].upper()}{self.next_step[1:]}"


class InvalidRequest(Error):
    """The request cannot succeed as it is: a record is too large, or a name is not allowed."""


class NoSuchColor(Error):
    """No color has this name. An append creates one."""


class NoSuchRecord(Error):
    """The number names no record: never (`code` is "hole"), or not yet ("not_yet")."""


class Trimmed(Error):
    """Records that were asked for are gone."""

    @property
    def point(self) -> SeqNum:
        """Everything up to and including this number is gone."""
        return SeqNum.parse(self.problem["trimmed"])


class ConditionFailed(Error):
    """A condition was false, and nothing was changed."""

    @property
    def met(self) -> SeqNum | None:
        """The tag's last number, None if it has none; for `if_tail`, the color's next number."""
        return number_of(self.problem.get("met"))

    @property
    def labels(self) -> dict[str, str]:
        """After `replace_labels`, the color's current labels."""
        return dict(self.problem.get("labels", {}))


class Unauthenticated(Error):
    """The cluster needs a token, or does not know this one."""


class Denied(Error):
    """The caller has no right to this."""


class OverLimit(Error):
    """The caller exceeded its rate for as long as the client retried."""


class Full(Error):
    """The color's shard has no free space."""


class Unavailable(Error):
    """The cluster did not serve the request, and nothing was changed."""


class OutcomeUnknown(Error):
    """The request may have taken effect, or may still."""

    @property
    def idempotency_key(self) -> str | None:
        """With this key the append can be repeated, and is in the log once."""
        return self.problem.get("idempotency_key")


_BY_CODE: dict[str, type[Error]] = {
    "bad_request": InvalidRequest,
    "beyond_tail": InvalidRequest,
    "color_exists": InvalidRequest,
    "condition_failed": ConditionFailed,
    "denied": Denied,
    "full": Full,
    "hole": NoSuchRecord,
    "key_reused": InvalidRequest,
    "no_such_color": NoSuchColor,
    "not_yet": NoSuchRecord,
    "over_limit": OverLimit,
    "timeout": Unavailable,
    "too_large": InvalidRequest,
    "trimmed": Trimmed,
    "unauthenticated": Unauthenticated,
    "unavailable": Unavailable,
    "unsupported": InvalidRequest,
}


def error_of(problem: Json) -> Error:
    kind = OutcomeUnknown if problem.get("outcome_unknown") else _BY_CODE.get(problem["code"], Error)
    return kind(problem)


def error(code: str, detail: str, next_step: str, **more: object) -> Error:
    """A problem that the client finds itself."""
    return error_of({"code": code, "detail": detail, "next_step": next_step, **more})
