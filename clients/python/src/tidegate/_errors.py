"""The exceptions of this package."""


class TidegateError(Exception):
    """The base class of this package's exceptions."""


class UnavailableError(TidegateError):
    """No node has answered within the deadline, or a node has refused because of its store."""


class InvalidCheckError(TidegateError):
    """The node has found a mistake in the request."""


class PolicyError(TidegateError):
    """The node has no policy for a rate that the service's code names."""
