"""The exceptions of this package."""

from ._decision import Decision


class TidegateError(Exception):
    """The base class of this package's exceptions."""


class NotAllowedError(TidegateError):
    """`acquire` or `reserve` may not go on. `decision` says why, and has the customer's answer."""

    def __init__(self, decision: Decision) -> None:
        super().__init__(decision)
        self.decision = decision

    def __str__(self) -> str:
        return self.decision.error or self.decision.message


class UnavailableError(TidegateError):
    """No node has answered within the deadline, or a node has refused because of its store."""


class NotSentError(UnavailableError):
    """The request was not sent, so another node may receive it."""


class OverloadedError(UnavailableError):
    """This process has a full queue or is out of resources, which never fails open."""


class InvalidCheckError(TidegateError):
    """The node has found a mistake in the request."""


class PolicyError(TidegateError):
    """A rate in the service's code needs the service token or the `adapters` policy."""
