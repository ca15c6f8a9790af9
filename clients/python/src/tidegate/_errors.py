"""Exception types."""

from ._decision import Decision


class TidegateError(Exception):
    """The base class of this package's exceptions."""


class NotAllowedError(TidegateError):
    """Raised when a request is not allowed. `decision` has the reason and the response to send."""

    def __init__(self, decision: Decision) -> None:
        super().__init__(decision)
        self.decision = decision

    def __str__(self) -> str:
        return self.decision.error or self.decision.message


class UnavailableError(TidegateError):
    """No node responded in time, or the request was denied because of a store failure."""


class NotSentError(UnavailableError):
    """The request was not sent, so another node may receive it."""


class OverloadedError(UnavailableError):
    """This process has a full queue or is out of resources, which never fails open."""


class InvalidCheckError(TidegateError):
    """The node rejected the request as invalid."""


class PolicyError(TidegateError):
    """A rate in the service's code needs the service token or the `adapters` policy."""
