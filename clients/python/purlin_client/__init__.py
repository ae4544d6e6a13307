"""A client for the HTTP API of a Purlin cluster. It needs only the standard library."""

from . import models
from .api import Client
from .runtime import (
    Event,
    Gap,
    NotDone,
    OutcomeUnknown,
    PurlinError,
    Request,
    Stream,
    Value,
    segment,
)

__all__ = [
    "Client",
    "Event",
    "Gap",
    "NotDone",
    "OutcomeUnknown",
    "PurlinError",
    "Request",
    "Stream",
    "Value",
    "models",
    "segment",
]
