"""Define the gateway's error responses.

WeightVersionNotReady is a flat object, as rollout clients expect. The others are under "error", as in OpenAI's API.
"""

from __future__ import annotations

from typing import Any, ClassVar, Final

from ..errors import DaemonError, Exit

RAN_HEADER: Final = "X-Patchswarm-Ran"
WRONG_FORMAT_HEADER: Final = "X-Patchswarm-Wrong-Format"


class GatewayError(DaemonError):
    """An error response from the gateway. Its stable `type` is the class name without "Error"."""

    exit = Exit.REFUSED
    status: ClassVar[int] = 500
    retry_after_s: ClassVar[int | None] = None

    @property
    def type(self) -> str:
        """The stable name of this kind of error."""
        return type(self).__name__.removesuffix("Error")

    @property
    def body(self) -> dict[str, Any]:
        """The JSON body of the error response."""
        return {
            "error": {
                "type": self.type,
                "message": str(self),
                "code": self.status,
                "retryable": self.retry_after_s is not None,
            }
        }

    @property
    def headers(self) -> dict[str, str]:
        """The headers of the error response."""
        return {} if self.retry_after_s is None else {"Retry-After": str(self.retry_after_s)}


class RetryableError(GatewayError):
    """Base class of the refusals that routers retry on another gateway."""

    remedy = "try again"
    status = 503
    retry_after_s = 1


class InvalidConstraintError(GatewayError):
    """`weight_version` or one of its headers is malformed."""

    remedy = "write it as docs/reference/gateway.md shows"
    status = 400
    exit = Exit.BAD_INPUT


class ContradictoryConstraintError(GatewayError):
    """No version can ever satisfy the request."""

    remedy = "remove the conflicting field"
    status = 400
    exit = Exit.BAD_INPUT


class InvalidRequestError(GatewayError):
    """The request itself is malformed."""

    remedy = "check the request against the engine's API"
    status = 400
    exit = Exit.BAD_INPUT


class RouteBlockedError(GatewayError):
    """The route is blocked, because it would change the engine's weights without the gateway's knowledge."""

    remedy = "publish the weights: the gateway loads them"
    status = 403


class UnauthorizedError(GatewayError):
    """The caller lacks the gateway's token, the group's token or the engine's key."""

    status = 401


class ControlForbiddenError(GatewayError):
    """The caller may send requests, but has no right to control generation."""

    status = 403


class WrongGatewayError(RetryableError):
    """A router meant the request for another stream or cluster."""

    remedy = "send the request again"


class WrongFormatError(RetryableError):
    """A request demands other formats than the engine has."""

    remedy = "send the request to a host of such a format"

    @property
    def headers(self) -> dict[str, str]:
        """The retry headers and WRONG_FORMAT_HEADER, which says that nothing is wrong with the host."""
        return super().headers | {WRONG_FORMAT_HEADER: "true"}


class WeightVersionNotReadyError(GatewayError):
    """The engine does not have acceptable weights, and did not get them in time."""

    remedy = "try again shortly, or accept other versions"
    status = 409
    retry_after_s = 1

    def __init__(
        self,
        message: str,
        *,
        target: int | None,
        applied: int | None,
        on_its_way: dict[str, Any] | None = None,
        passed: bool = False,
    ) -> None:
        super().__init__(message, remedy="accept a newer version" if passed else None)
        self._fields = {"target_version": target, "applied": applied, "on_its_way": on_its_way}
        self._passed = passed

    @property
    def body(self) -> dict[str, Any]:
        """The error as a flat JSON object, which version-aware rollout clients expect."""
        return {"type": self.type, **self._fields, "message": str(self), "retryable": not self._passed}

    @property
    def headers(self) -> dict[str, str]:
        """The retry headers, or none if the version has passed, because it will not come back."""
        return {} if self._passed else super().headers


class EngineUnavailableError(RetryableError):
    """The engine does not answer, or its weights are not known."""

    remedy = "see the engine's log, and try again"


class EngineFailedError(EngineUnavailableError):
    """The engine failed while it had this request, which may be the cause. A router repeats that at most twice."""

    @property
    def type(self) -> str:
        """The base class's type, by which clients know this error."""
        return "EngineUnavailable"

    @property
    def headers(self) -> dict[str, str]:
        """The retry headers and RAN_HEADER, which distinguishes this from the refusal of a request that never ran."""
        return super().headers | {RAN_HEADER: "true"}


class EngineSettingsError(RetryableError):
    """The engine is not known to have the settings that the stream declares."""

    remedy = "restart the engine with the declared settings, or use another host"

    def __init__(
        self, message: str, *, remedy: str | None = None, patience_s: float = 0.0, is_final: bool = False
    ) -> None:
        super().__init__(message, remedy=remedy)
        self.patience_s = patience_s
        """How long a request should wait for the check to end."""
        self.is_final = is_final
        """Whether the refusal lasts until the engine's flags or the declaration change."""


class WeightVersionMovedError(RetryableError):
    """The request was cancelled by a weight update."""


class UpdatePendingError(RetryableError):
    """An update is waiting for running requests to end, and this request has waited as long as it may."""

    remedy = "try again, or use another gateway"


class HostHeldError(RetryableError):
    """A router sent a held gateway a request that does not name its version."""

    remedy = "ask for it with exact_version, or use another gateway"


class HoldRefusedError(GatewayError):
    """The engine cannot be held at a version."""

    status = 409


class GatewayStoppingError(RetryableError):
    """The gateway was told to stop."""

    remedy = "send the request to another gateway"


class TooManyRequestsError(RetryableError):
    """The gateway has run out of file descriptors."""

    remedy = "try again, and raise the gateway's hard limit on open files"


class EngineTimeoutError(GatewayError):
    """The engine sent nothing for one request within the read timeout. Another run would take as long."""

    remedy = "stream the response, or raise the gateway's --read-timeout"
    status = 504

    @property
    def headers(self) -> dict[str, str]:
        """A header that forbids retries. OpenAI's and Anthropic's clients otherwise retry every 5xx status."""
        return {"X-Should-Retry": "false"}


class EngineGarbageError(GatewayError):
    """The engine sent an invalid response."""

    remedy = "see the engine's log"
    status = 502
    retry_after_s = 1


class WeightVersionMismatchError(EngineGarbageError):
    """The engine labelled a response with an unexpected version."""


class GroupNotReadyError(DaemonError):
    """A host of the group does not hold the version, or cannot be asked."""

    remedy = "see the daemon and the gateway of that host"
    exit = Exit.NOT_RUNNING


class GroupRefusedError(GroupNotReadyError):
    """A host of the group has answered with a refusal."""
