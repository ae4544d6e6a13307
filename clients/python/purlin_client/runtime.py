"""Sends requests: chooses a node, decides the outcome of a failure, and resumes event streams."""

from __future__ import annotations

import contextlib
import dataclasses
import errno
import json
import os
import queue
import socket
import ssl
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from http.client import HTTPConnection, HTTPException, HTTPResponse, IncompleteRead
from typing import Any, Literal, Self
from urllib.parse import quote, urlencode, urlsplit

Resumes = Literal["any_node", "same_node", "never"]

_RESPONSE_BYTES_MAX = 256 << 20
_EVENT_BYTES_MAX = 64 << 20
# A request on a connection that the node is closing has an unknown outcome, so idle connections
# are dropped before any node would close them.
_IDLE_SECONDS_MAX = 1.5
_IDLE_CONNECTIONS_MAX = 16
# Together these give a node about half a minute to restart.
_REOPEN_AFTER_SECONDS = 0.25
_REOPEN_TRIES = 120
# A frozen node is left after 4 s: the wait before a probe, and twice the grace.
_PROBE_AFTER_SECONDS = 2
_PROBE_GRACE_SECONDS = 1
_PROBE_OTHERS_SECONDS = 2


class PurlinError(Exception):
    """A request did not succeed. It is always a `NotDone` or an `OutcomeUnknown`."""

    outcome: Literal["not_done", "unknown"]

    def __init__(self, message: str, advice: str = "give_up", problem: Mapping[str, Any] | None = None):
        super().__init__(message)
        #: `retry`, `retry_elsewhere`, `same_request_id_only` or `give_up`.
        self.advice = advice
        #: The node's problem document. It is empty if no node responded.
        self.problem = problem or {}
        #: The node's stable error code, such as `version_mismatch`.
        self.code: str | None = self.problem.get("code")


class NotDone(PurlinError):
    """Nothing changed."""

    outcome = "not_done"


class OutcomeUnknown(PurlinError):
    """The request may have taken effect. Repeat it only if that is harmless."""

    outcome = "unknown"


def segment(name: str | int) -> str:
    """Encodes a name as one path segment. Proxies remove `.` and `..`, so these get a prefix."""
    return f"%FF{name}" if name in (".", "..") else quote(str(name), safe="")


@dataclasses.dataclass(frozen=True)
class Request:
    """A request for any route. Parameters and headers whose value is `None` are omitted."""

    method: str
    path: str
    query: Mapping[str, Any] = dataclasses.field(default_factory=dict, repr=False)
    headers: Mapping[str, str | None] = dataclasses.field(default_factory=dict, repr=False)
    data: bytes | str | None = dataclasses.field(default=None, repr=False)
    json: Any = dataclasses.field(default=None, repr=False)

    @property
    def is_read(self) -> bool:
        return self.method in ("GET", "HEAD")


@dataclasses.dataclass(frozen=True)
class Value:
    """The body and headers of a successful response."""

    data: bytes
    #: The headers, with names in lower case.
    headers: Mapping[str, str] = dataclasses.field(repr=False)
    _is_read: bool = dataclasses.field(repr=False)

    @property
    def version(self) -> str:
        """The version of a stored value, for `if_version`. That of a key is a decimal number."""
        return self.headers.get("purlin-version", "")

    def text(self) -> str:
        return self.data.decode()

    def json(self) -> Any:
        try:
            return json.loads(self.data) if "content-type" in self.headers or self.data else None
        except ValueError as error:
            raise _lost(self._is_read, f"the response is not JSON: {error}") from None


@dataclasses.dataclass(frozen=True)
class Event[T]:
    """A change or message of a stream."""

    kind: str
    data: T
    id: str | None


@dataclasses.dataclass(frozen=True)
class Gap:
    """Events may be missing here. Read the state again, if you keep a copy of it."""

    reason: str


class _Node:
    """The address of one node, with its idle and waiting connections."""

    def __init__(self, url: str, has_ca: bool):
        # The console URL that `purlin up` prints has the token in its fragment.
        url = url.partition("#")[0].strip().rstrip("/")
        if "://" not in url:
            url = ("https://" if has_ca or "@" in url else "http://") + url
        parts = urlsplit(url)
        self.is_https = parts.scheme == "https"
        if not parts.hostname or parts.path or parts.query or parts.password is not None or (
            not self.is_https and (parts.scheme != "http" or parts.username)
        ):
            raise ValueError("a node's URL must be http://HOST:PORT or https://[NAME@]HOST:PORT")
        self.url, self.host, self.name = url, parts.hostname, parts.username or parts.hostname
        self.port = parts.port or (443 if self.is_https else 80)
        self._reset()

    def _reset(self) -> None:
        self._idle: list[tuple[float, HTTPConnection]] = []
        #: When each waiting connection began to wait.
        self._waits: dict[socket.socket, float] = {}
        self._is_watched = False
        self._lock = threading.Lock()
        self._pid = os.getpid()

    def connect(self, tls: ssl.SSLContext | None, timeout: float) -> HTTPConnection:
        # A forked child must not read responses from its parent's connections.
        if self._pid != os.getpid():
            self._reset()
        with self._lock:
            while self._idle:
                since, connection = self._idle.pop()
                if time.monotonic() - since < _IDLE_SECONDS_MAX and _is_open(connection.sock):
                    return connection
                connection.close()
        sock = socket.create_connection((self.host, self.port), timeout)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        connection = HTTPConnection(self.host, self.port)
        # The connection must never reopen its socket, because that one would be unencrypted.
        connection.auto_open = 0
        connection.sock = tls.wrap_socket(sock, server_hostname=self.name) if tls and self.is_https else sock
        return connection

    def keep(self, connection: HTTPConnection) -> None:
        with self._lock:
            if connection.sock and len(self._idle) < _IDLE_CONNECTIONS_MAX:
                return self._idle.append((time.monotonic(), connection))
        connection.close()

    def close(self) -> None:
        with self._lock:
            while self._idle:
                self._idle.pop()[1].close()

    @contextlib.contextmanager
    def watch(self, sock: socket.socket, leave_if_frozen: Callable[[_Node], bool]) -> Iterator[None]:
        """Interrupts a block that waits for `sock` with `TimeoutError`, if this node is frozen."""
        with self._lock:
            if not self._is_watched:
                threading.Thread(target=self._watch_waits, args=(leave_if_frozen,), daemon=True).start()
                self._is_watched = True
            self._waits[sock] = time.monotonic()
        try:
            yield
        finally:
            with self._lock:
                # An interrupted read looks like the end of the response.
                if self._waits.pop(sock, None) is None:
                    raise TimeoutError("the node is frozen")

    def _watch_waits(self, leave_if_frozen: Callable[[_Node], bool]) -> None:
        """Runs in one thread for all waiting connections, until there are none."""
        while True:
            with self._lock:
                if not self._waits:
                    self._is_watched = False
                    return
                delay = min(self._waits.values()) + _PROBE_AFTER_SECONDS - time.monotonic()
            if delay <= 0 and leave_if_frozen(self):
                self._interrupt_long_waits()
            else:
                time.sleep(delay if delay > 0 else _PROBE_AFTER_SECONDS)

    def _interrupt_long_waits(self) -> None:
        with self._lock:
            for sock, since in list(self._waits.items()):
                if time.monotonic() - since >= _PROBE_AFTER_SECONDS:
                    del self._waits[sock]
                    # `SSLSocket.shutdown` ends the encryption first, while another thread may still send.
                    with contextlib.suppress(OSError):
                        socket.socket.shutdown(sock, socket.SHUT_RDWR)


class _Nodes:
    """Remembers the node that receives the requests, and leaves it if it is frozen."""

    def __init__(self, nodes: list[_Node], tls: ssl.SSLContext | None):
        self.all, self.tls, self._current = nodes, tls, nodes[0]

    def in_turn(self) -> Iterator[_Node]:
        """Yields each node once, and prefers the current one at each step."""
        untried = list(self.all)
        while untried:
            node = self._current if self._current in untried else untried[0]
            untried.remove(node)
            yield node

    def leave(self, node: _Node, successor: _Node | None = None) -> None:
        """Does nothing if another request has left `node` already."""
        if self._current is node:
            self._current = successor or self.all[(self.all.index(node) + 1) % len(self.all)]

    def watch(self, node: _Node, sock: socket.socket) -> contextlib.AbstractContextManager[None]:
        return node.watch(sock, self._leave_if_frozen) if len(self.all) > 1 else contextlib.nullcontext()

    def _leave_if_frozen(self, node: _Node) -> bool:
        """A refused probe does not count, because a node that stops still completes its requests."""
        responders: queue.SimpleQueue[_Node] = queue.SimpleQueue()
        probe = self._start_probe(node, responders)
        probe.join(_PROBE_GRACE_SECONDS)
        if not probe.is_alive():
            return False
        for other in self.all:
            if other is not node:
                self._start_probe(other, responders)
        try:
            responder = responders.get(timeout=_PROBE_OTHERS_SECONDS)
        except queue.Empty:
            return False
        # The delay so far may have been this program's own, or that of its network.
        probe.join(_PROBE_GRACE_SECONDS)
        if responder is node or not probe.is_alive():
            return False
        self.leave(node, responder)
        return True

    def _start_probe(self, node: _Node, responders: queue.SimpleQueue[_Node]) -> threading.Thread:
        def probe() -> None:
            # The probe outlasts the check, so that its timeout is not mistaken for a refusal.
            timeout = 3 * _PROBE_GRACE_SECONDS + _PROBE_OTHERS_SECONDS
            try:
                with contextlib.closing(node.connect(self.tls, timeout)) as connection:
                    connection.sock.settimeout(timeout)
                    connection.request("GET", "/v1/health/live")
                    connection.getresponse().close()
                    responders.put(node)
            except (OSError, HTTPException) as error:
                # A connection that is open waits in silence when its route fails, while a new one fails at once.
                if isinstance(error, OSError) and error.errno in (errno.EHOSTUNREACH, errno.ENETUNREACH):
                    time.sleep(timeout)

        thread = threading.Thread(target=probe, daemon=True)
        thread.start()
        return thread


@dataclasses.dataclass
class _Exchange:
    """A successful response. The body of a stream is not read yet."""

    node: _Node
    sock: socket.socket
    response: HTTPResponse
    body: bytes


class BaseClient:
    """Sends each request to one node, at first the first of `urls`, until that node fails.

    A read goes to the next node after any failure to respond. A write goes to the next node only
    if connecting fails or the node is draining, so it is never applied twice. Threads may share a
    client. It follows no redirect and uses no proxy.

    While a request or stream waits, a thread probes its node every 2 s. If only other nodes
    respond, the node is frozen: a read or stream moves, and the outcome of a write is unknown.

    :param urls: `http://HOST:PORT` or `https://[NAME@]HOST:PORT`, where NAME is the name in the
        node's certificate.
    :param token_file: A file whose first line is the bearer token, instead of `token`. It is read
        again when a node refuses the token.
    :param ca_file: The PEM file of the authorities to trust, instead of the system's.
    :param read_timeout: How many seconds a node may send nothing in response to a read. A request's
        `wait_ms` is added to it, and to `write_timeout`.
    :param idle_timeout: How many seconds a stream may receive nothing before it reconnects.
    """

    def __init__(
        self,
        urls: str | Iterable[str],
        *,
        token: str | None = None,
        token_file: str | os.PathLike[str] | None = None,
        ca_file: str | os.PathLike[str] | None = None,
        connect_timeout: float = 3,
        read_timeout: float = 15,
        write_timeout: float = 60,
        idle_timeout: float = 60,
    ):
        nodes = [_Node(url, ca_file is not None) for url in ([urls] if isinstance(urls, str) else urls)]
        if not nodes:
            raise ValueError("give the URL of at least one node")
        self._token_file = token_file if token is None else None
        self._token = self._read_token() if token is None else _checked_token(token)
        tls = None
        if any(node.is_https for node in nodes):
            tls = ssl.create_default_context(cadata=None if ca_file is None else _certificates(ca_file))
        self._nodes = _Nodes(nodes, tls)
        self._connect_timeout, self._idle_timeout = connect_timeout, idle_timeout
        self._read_timeout, self._write_timeout = read_timeout, write_timeout

    def send(self, request: Request) -> Value:
        """Sends a request to any route, and reads a response of at most 256 MiB."""
        exchange = self._exchange(request, is_stream=False)
        headers = {name.lower(): value for name, value in exchange.response.getheaders()}
        return Value(exchange.body, headers, request.is_read)

    def find(self, request: Request) -> Value | None:
        """Like `send`, but returns `None` if the node reports that the value is absent."""
        try:
            return self.send(request)
        except NotDone as error:
            if error.code == "absent":
                return None
            raise

    def stream(self, request: Request, resumes: Resumes = "never") -> Stream[Any]:
        """Opens an event stream. `resumes` says on which nodes its event ids are valid."""
        return Stream(self, request, resumes)

    def close(self) -> None:
        """Closes the idle connections."""
        for node in self._nodes.all:
            node.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _read_token(self) -> str | None:
        if self._token_file is None:
            return None
        return _checked_token(_read(self._token_file, "token").partition("\n")[0])

    def _exchange(self, request: Request, is_stream: bool) -> _Exchange:
        token = self._token
        try:
            return self._exchange_with(token, request, is_stream)
        except NotDone as refusal:
            if refusal.problem.get("status") != 401:
                raise
            with contextlib.suppress(ValueError):
                self._token = self._read_token() or token
            if self._token == token:
                raise
        return self._exchange_with(self._token, request, is_stream)

    def _exchange_with(self, token: str | None, request: Request, is_stream: bool) -> _Exchange:
        target, headers, body = _encode(request, token)
        timeout = self._read_timeout if request.is_read else self._write_timeout
        timeout += (request.query.get("wait_ms") or 0) / 1000
        failures, draining = [], None
        for node in self._nodes.in_turn():
            try:
                connection = node.connect(self._nodes.tls, self._connect_timeout)
            except OSError as error:
                self._nodes.leave(node)
                failures.append(f"{node.url} ({_explain(error)})")
                continue
            sock = connection.sock
            try:
                sock.settimeout(timeout)
                with self._nodes.watch(node, sock):
                    # A node that refuses a large body may close early. Its response is still readable.
                    with contextlib.suppress(ConnectionError, ssl.SSLEOFError):
                        connection.request(request.method, target, body, headers)
                    response = connection.getresponse()
                    is_success = 200 <= response.status < 300
                    received = b"" if is_stream and is_success else _read_body(response)
            except (OSError, HTTPException) as error:
                connection.close()
                self._nodes.leave(node)
                if not request.is_read:
                    raise _lost(False, f"{node.url} did not respond: {error!r}") from None
                failures.append(f"{node.url} ({error!r})")
                continue
            if is_success:
                if is_stream:
                    sock.settimeout(self._idle_timeout)
                else:
                    node.keep(connection)
                return _Exchange(node, sock, response, received)
            connection.close()
            refusal = _refusal(node, request, response.status, received)
            if refusal.advice == "retry_elsewhere":
                self._nodes.leave(node)
            if refusal.code != "draining" or refusal.outcome != "not_done" or refusal.problem.get("published"):
                raise refusal
            draining = refusal
        raise draining or NotDone("cannot reach a node: " + ", ".join(failures), "retry")


class Group:
    """The methods of one area of the API."""

    def __init__(self, client: BaseClient):
        self._client = client


class Stream[T]:
    """An iterator of events that reconnects and resumes. Close it, or use it in a `with` statement.

    It is connected when it is returned, so it receives all later changes. It stops when the node has
    nothing more to send, and raises `NotDone` if no node serves it for about half a minute.
    """

    def __init__(self, client: BaseClient, request: Request, resumes: Resumes):
        self._client, self._request, self._resumes = client, request, resumes
        self._last_id = request.headers.get("Last-Event-ID")
        self._closed = threading.Event()
        self._exchange = client._exchange(request, is_stream=True)
        self._events = self._follow()

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Event[T] | Gap:
        return next(self._events)

    def close(self) -> None:
        """Ends the stream. Another thread may call this to stop the iteration."""
        self._closed.set()
        with contextlib.suppress(OSError):
            self._exchange.sock.shutdown(socket.SHUT_RDWR)
        self._exchange.response.close()
        self._exchange.sock.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _follow(self) -> Iterator[Event[T] | Gap]:
        try:
            while self._exchange.response.status != 204:
                for event in _parse_events(self._read_line):
                    if self._closed.is_set() or (event.kind == "end" and event.data["reason"] == "finished"):
                        return
                    if event.kind == "end" and event.data["reason"] == "cut_off":
                        self._client._nodes.leave(self._exchange.node)
                    if event.id is not None and self._resumes != "never":
                        self._last_id = event.id
                    if event.kind in ("gap", "lag"):
                        yield Gap(event.data.get("reason", "lag"))
                    elif event.kind not in ("ready", "end"):
                        yield event
                previous = self._exchange
                previous.response.close()
                previous.sock.close()
                if not self._reopen():
                    return
                if self._resumes == "same_node" and self._exchange.node is not previous.node:
                    self._last_id = None
                if self._last_id is None:
                    yield Gap("reconnected")
        finally:
            self.close()

    def _read_line(self) -> bytes:
        with self._client._nodes.watch(self._exchange.node, self._exchange.sock):
            return self._exchange.response.readline(_EVENT_BYTES_MAX)

    def _reopen(self) -> bool:
        """Returns false if the stream was closed meanwhile."""
        request = dataclasses.replace(self._request, headers={**self._request.headers, "Last-Event-ID": self._last_id})
        misses = 0
        while not self._closed.wait(_REOPEN_AFTER_SECONDS):
            try:
                self._exchange = self._client._exchange(request, is_stream=True)
                break
            except NotDone as error:
                misses += 1
                if error.advice == "give_up" or misses > _REOPEN_TRIES:
                    raise
        return not self._closed.is_set()


def _parse_events(read_line: Callable[[], bytes]) -> Iterator[Event[Any]]:
    """Yields the complete events of one connection, until it ends or breaks."""
    fields: dict[str, str] = {}
    while True:
        try:
            line = read_line()
        # `close` in another thread causes the last two.
        except (OSError, HTTPException, ValueError, AttributeError):
            return
        if len(line) == _EVENT_BYTES_MAX:
            raise NotDone(f"the node sent an event of more than {_EVENT_BYTES_MAX} bytes")
        if not line.endswith(b"\n"):
            return
        name, _, value = line.decode(errors="replace").rstrip("\r\n").partition(":")
        # Nodes send the data of an event as one line of JSON.
        if name in ("event", "data", "id"):
            fields[name] = value.removeprefix(" ")
        elif not line.strip():
            if "data" in fields:
                data = Value(fields["data"].encode(), {}, True).json()
                yield Event(fields.get("event", "message"), data, fields.get("id"))
            fields = {}


def _checked_token(text: str) -> str:
    token = text.strip()
    if not (token and token.isascii() and token.isprintable()):
        raise ValueError("the token is empty or contains characters other than printable ASCII")
    return token


def _encode(request: Request, token: str | None) -> tuple[str, dict[str, Any], bytes | None]:
    """Returns the target, the headers and the body."""
    if not request.path.startswith("/"):
        raise ValueError("a path must start with /")
    query = {k: str(v).lower() if isinstance(v, bool) else v for k, v in request.query.items() if v is not None}
    target = quote(request.path, safe="%/?:@&=*,")
    if query:
        target += ("&" if "?" in target else "?") + urlencode(query, doseq=True, quote_via=quote)
    headers: dict[str, Any] = {k.lower(): v.encode() for k, v in request.headers.items() if v is not None}
    if token is not None:
        headers["authorization"] = f"Bearer {token}"
    body = request.data.encode() if isinstance(request.data, str) else request.data
    if request.json is not None:
        body = json.dumps(request.json, allow_nan=False).encode()
        headers.setdefault("content-type", "application/json")
    elif body is not None:
        headers.setdefault("content-type", "application/octet-stream")
    return target, headers, body


def _read_body(response: HTTPResponse) -> bytes:
    body = bytearray()
    while chunk := response.read(1 << 16):
        body += chunk
        if len(body) > _RESPONSE_BYTES_MAX:
            raise HTTPException(f"response exceeds limit of {_RESPONSE_BYTES_MAX} bytes")
    # A sized read does not report a connection that ends early.
    if response.length:
        raise IncompleteRead(bytes(body), response.length)
    return bytes(body)


def _refusal(node: _Node, request: Request, status: int, body: bytes) -> PurlinError:
    with contextlib.suppress(ValueError, KeyError, TypeError):
        problem = json.loads(body)
        kind = NotDone if problem["outcome"] == "not_done" else OutcomeUnknown
        return kind(f"{problem['detail']} ({problem['code']})", problem["advice"], problem)
    message = f"{node.url} responded with status {status}"
    # A proxy also responds with 502 or 504 after it has forwarded the request.
    return _lost(request.is_read, message) if status >= 500 else NotDone(message)


def _lost(is_read: bool, message: str) -> PurlinError:
    if is_read:
        return NotDone(message, "retry_elsewhere")
    return OutcomeUnknown(f"{message}; it may or may not have been done", "same_request_id_only")


def _is_open(sock: socket.socket) -> bool:
    """Returns whether an idle connection has received neither its end nor unexpected bytes."""
    sock.settimeout(0)
    try:
        sock.recv(1)
    except OSError as error:
        return isinstance(error, (BlockingIOError, ssl.SSLWantReadError))
    return False


def _explain(error: OSError) -> str:
    if not isinstance(error, ssl.SSLCertVerificationError):
        return str(error)
    if "mismatch" in error.verify_message:
        return f"{error.verify_message} Put the node's name before its address: https://NAME@HOST:PORT"
    return f"{error.verify_message}; ca_file must be the cluster's CA file"


def _certificates(path: str | os.PathLike[str]) -> str:
    pem = _read(path, "CA")
    # With empty text, the system's authorities would be trusted.
    if "BEGIN CERTIFICATE" not in pem:
        raise ValueError("the CA file has no certificate in PEM form")
    return pem.encode("ascii", "ignore").decode()


def _read(path: str | os.PathLike[str], what: str) -> str:
    try:
        with open(path, encoding="utf-8-sig") as file:
            return file.read()
    except OSError as error:
        # The message omits the path, because callers pass the token itself by mistake.
        raise ValueError(f"cannot read the {what} file: {error.strerror}") from None
