"""Needs a node with the job kinds of crates/purlin-work-external/work.toml, which serves HTTPS.

`cargo xtask test` starts it, and sets PURLIN_NODE, PURLIN_TOKEN_FILE and PURLIN_CA_FILE.
"""

import errno
import os
import shutil
import socket
import tempfile
import threading
import unittest
from concurrent.futures import ThreadPoolExecutor
from unittest import mock

from purlin_client import Client, Event, Gap, NotDone, OutcomeUnknown, Request, Stream

URL, CA_FILE = os.environ["PURLIN_NODE"], os.environ["PURLIN_CA_FILE"]
ODD_NAMES = ["a/b/../c", "..", "50% + 1?x=#", "grün 日本", "a%2Fb"]
NOT_UTF8 = b"\xff\x00\n"
ELSEWHERE = '{"code": "no_leader", "detail": "", "outcome": "not_done", "advice": "retry_elsewhere"}'
CUT_OFF = 'id: 7\ndata: 1\n\nevent: end\ndata: {"reason": "cut_off"}\n\n'
# No timeout ends this wait during a test.
WAIT = {"wait_ms": 3_600_000}


def data[T](stream: Stream[T]) -> T:
    event = next(stream)
    assert isinstance(event, Event), event
    return event.data


def response(status: str, body: str) -> str:
    return f"HTTP/1.1 {status}\r\nconnection: close\r\ncontent-length: {len(body)}\r\n\r\n{body}"


class Mock:
    """A server that sends each response to one connection, and records the heads of the requests.

    It responds to probes at once, and holds all other requests until it has seen `after_probes` of them.
    With `freezes`, it keeps its connections open after the last response, like a paused process.
    """

    def __init__(self, *responses: str, after_probes: int = 0, freezes: bool = False):
        listener = socket.create_server(("127.0.0.1", 0))
        self.url = f"127.0.0.1:{listener.getsockname()[1]}"
        self.heads: list[str] = []
        self.probes, self.after_probes, self.freezes = 0, after_probes, freezes
        threading.Thread(target=self.serve, args=(listener, list(responses)), daemon=True).start()

    def serve(self, listener: socket.socket, responses: list[str]) -> None:
        held: list[socket.socket] = []
        with listener:
            while responses:
                connection = listener.accept()[0]
                head = connection.recv(65536).decode()
                if not head or head.startswith("GET /v1/health/live "):
                    self.probes += 1
                    with connection:
                        connection.sendall(response("200 OK", "").encode())
                else:
                    self.heads.append(head)
                    held.append(connection)
                while held and self.probes >= self.after_probes:
                    with held.pop(0) as connection:
                        connection.sendall(responses.pop(0).encode())
                        if self.freezes and not responses:
                            threading.Event().wait()


def frozen() -> str:
    """Returns the URL of a server that reads no connection."""
    listener = socket.create_server(("127.0.0.1", 0))
    unittest.addModuleCleanup(listener.close)
    return f"127.0.0.1:{listener.getsockname()[1]}"


class Node(unittest.TestCase):
    def setUp(self) -> None:
        token_file = os.environ["PURLIN_TOKEN_FILE"]
        client = Client(URL, token_file=token_file, ca_file=CA_FILE, connect_timeout=120, read_timeout=120)
        self.client = self.enterContext(client)

    def test_odd_names_and_bytes_arrive_unchanged(self) -> None:
        for name in ODD_NAMES:
            self.client.maps.put_field("py", name, NOT_UTF8)
            value = self.client.maps.field("py", name)
            self.assertEqual(value and value.data, NOT_UTF8)
            self.assertEqual([entry["key"] for entry in self.client.maps.get("py")["entries"]], [name])
            self.client.maps.remove_field("py", name)
            self.assertIsNone(self.client.maps.field("py", name))

    def test_a_query_value_is_encoded(self) -> None:
        self.client.kv.put("py/a +&=b", "1")
        self.assertEqual(len(self.client.kv.list(prefix="py/a +&=")["entries"]), 1)

    def test_a_failed_condition_is_not_done(self) -> None:
        self.client.kv.put("py/stock", "9", if_version=0)
        with self.assertRaises(NotDone) as caught:
            self.client.kv.put("py/stock", "8", if_version=0)
        self.assertEqual((caught.exception.code, caught.exception.advice), ("version_mismatch", "give_up"))

    def test_a_transaction_checks_a_fencing_token(self) -> None:
        grant = self.client.locks.acquire("py/books", ttl_ms=600_000)
        self.assertTrue(self.client.kv.txn({"if": [{"lock": "py/books", "token": grant["token"]}]})["succeeded"])
        self.client.locks.release("py/books", lease=grant["lease"])
        self.assertFalse(self.client.kv.txn({"if": [{"lock": "py/books", "token": grant["token"]}]})["succeeded"])

    def test_large_integers_are_exact(self) -> None:
        self.assertEqual(self.client.counters.add("py/big", {"by": 2**63 - 1})["value"], 2**63 - 1)

    def test_a_watch_starts_after_a_revision(self) -> None:
        revision = self.client.kv.put("py/w/1", "old")["revision"]
        self.client.kv.put("py/w/2", "new")
        with self.client.kv.watch(prefix="py/w/", from_=revision) as changes:
            self.assertEqual(data(changes)["value"], "new")

    def test_another_thread_can_close_a_stream(self) -> None:
        messages = self.client.topics.stream("py/*")
        self.client.topics.publish("py/eu", "line 1\nline 2")
        self.assertEqual(data(messages)["payload"], "line 1\nline 2")
        threading.Timer(0.05, messages.close).start()
        self.assertEqual(list(messages), [])

    def test_a_finished_stream_ends(self) -> None:
        self.assertNotIn(Gap("reconnected"), self.client.cluster.events(follow=False))

    def test_an_idempotency_key_enqueues_once(self) -> None:
        first, second = [
            self.client.jobs.enqueue({"jobs": [{"kind": "hello", "args": {"name": "Py"}}]}, idempotency_key="py")
            for _ in range(2)
        ]
        self.assertEqual(first["jobs"], second["jobs"])
        self.assertEqual(self.client.jobs.get(first["jobs"][0]["id"], wait_ms=120_000)["job"]["result"], "Hello, Py")

    def test_a_subscriber_receives_a_stored_event(self) -> None:
        self.client.eventstore.append("py", {"events": [{"stream": "a", "type": "Paid", "data": 9}], "expect": "none"})
        with self.client.eventstore.subscribe("py", type=["Paid", "Refunded"]) as events:
            self.assertEqual(data(events)["data"], 9)

    def test_rows_are_written_found_and_watched(self) -> None:
        tables = self.client.tables
        tables.create("py", {"key": ["id"], "indexes": [{"fields": ["n"]}]})
        with tables.watch("py") as changes:
            for name in ["", *ODD_NAMES]:
                row = {"id": name, "n": 10**30}
                tables.put("py", row, if_absent=True)
                self.assertEqual(tables.get("py", key=[name])["row"], row)
                self.assertEqual(data(changes)["row"], row)
        tables.transact({"operations": [{"table": "py", "put": {"id": 7, "n": 1}}]})
        self.assertEqual(tables.query("py", where=["n<2"])["rows"], [{"id": 7, "n": 1}])

    def test_a_response_without_a_body_is_none(self) -> None:
        self.assertIsNone(self.client.cluster.drain(dry_run=True))

    def test_a_replaced_token_file_is_read_after_a_refusal(self) -> None:
        with tempfile.NamedTemporaryFile("w") as file:
            print("wrong" * 8, file=file, flush=True)
            client = Client(URL, token_file=file.name, ca_file=CA_FILE, connect_timeout=120)
            shutil.copyfile(os.environ["PURLIN_TOKEN_FILE"], file.name)
            self.assertTrue(client.cluster.members())

    def test_a_wrong_token_is_refused(self) -> None:
        with self.assertRaises(NotDone) as caught:
            Client(URL, token="wrong" * 8, ca_file=CA_FILE, connect_timeout=120).cluster.members()
        self.assertEqual(caught.exception.code, "token_wrong")

    def test_a_certificate_needs_the_right_name_and_authority(self) -> None:
        with self.assertRaisesRegex(NotDone, "NAME@HOST"):
            Client(URL.replace("n1@", "n2@"), ca_file=CA_FILE, connect_timeout=120).cluster.members()
        with self.assertRaisesRegex(NotDone, "ca_file"):
            Client(URL, connect_timeout=120).cluster.members()


class Failures(unittest.TestCase):
    def test_a_lost_write_is_unknown_and_is_not_sent_again(self) -> None:
        for reply in ["", "HTTP/1.1 200 OK\r\ncontent-length: 9\r\n\r\n{}", response("504 Timeout", "<html>")]:
            other = Mock(response("200 OK", "{}"))
            with self.assertRaises(OutcomeUnknown):
                Client([Mock(reply).url, other.url]).kv.remove("a")
            self.assertEqual(other.heads, [])

    def test_a_lost_read_goes_to_the_next_node(self) -> None:
        client = Client([Mock("").url, Mock(response("200 OK", "7")).url])
        self.assertEqual(client.send(Request("GET", "/v1/x")).json(), 7)

    def test_a_write_skips_unreachable_and_draining_nodes(self) -> None:
        problem = '{"code": "draining", "detail": "", "outcome": "not_done", "advice": "retry_elsewhere"}'
        with socket.socket() as closed:
            closed.bind(("127.0.0.1", 0))
            mocks = [Mock(response("503 Unavailable", problem)).url, Mock(response("200 OK", "7")).url]
            client = Client([f"127.0.0.1:{closed.getsockname()[1]}", *mocks])
            self.assertEqual(client.send(Request("POST", "/v1/x")).json(), 7)

    def test_a_key_watch_resumes_on_another_node(self) -> None:
        first = Mock(response("200 OK", "id: 7\ndata: 1\n\nid: 8\ndata: 2"), "")
        second = Mock(response("200 OK", "id: 8\ndata: 2\n\n"))
        with Client([first.url, second.url]).kv.watch() as changes:
            self.assertEqual([data(changes), data(changes)], [1, 2])
        self.assertIn("last-event-id: 7", second.heads[0])

    def test_a_topic_reports_a_gap_after_reconnecting(self) -> None:
        node = Mock(*[response("200 OK", "data: 1\n\n")] * 2)
        with Client(node.url).topics.stream("a") as messages:
            self.assertEqual([type(next(messages)) for _ in range(3)], [Event, Gap, Event])

    def test_later_requests_avoid_a_node_that_advises_another(self) -> None:
        cut_off, other = Mock(*[response("503 Unavailable", ELSEWHERE)] * 2), Mock(*[response("200 OK", "7")] * 2)
        client = Client([cut_off.url, other.url])
        self.assertRaises(NotDone, client.send, Request("POST", "/v1/x"))
        self.assertEqual([client.send(Request("POST", "/v1/x")).json() for _ in range(2)], [7, 7])

    def test_a_stream_resumes_on_another_node_when_its_node_is_cut_off(self) -> None:
        first, second = Mock(*[response("200 OK", CUT_OFF)] * 2), Mock(response("200 OK", "data: 2\n\n"))
        with Client([first.url, second.url]).kv.watch() as changes:
            self.assertEqual([data(changes), data(changes)], [1, 2])
        self.assertIn("last-event-id: 7", second.heads[0])

    def test_a_stream_retries_its_only_node_while_that_is_cut_off(self) -> None:
        refusal = response("503 Unavailable", ELSEWHERE)
        node = Mock(response("200 OK", CUT_OFF), refusal, response("200 OK", "data: 2\n\n"))
        with Client(node.url).kv.watch() as changes:
            self.assertEqual([data(changes), data(changes)], [1, 2])
        self.assertIn("last-event-id: 7", node.heads[2])

    def test_a_stream_resumes_on_another_node_when_its_node_freezes(self) -> None:
        first = Mock("HTTP/1.1 200 OK\r\n\r\nid: 7\ndata: 1\n\n", freezes=True)
        second = Mock(response("200 OK", "data: 2\n\n"))
        with Client([first.url, second.url], idle_timeout=3600).kv.watch() as changes:
            self.assertEqual([data(changes), data(changes)], [1, 2])
        self.assertIn("last-event-id: 7", second.heads[0])

    def test_a_waiting_read_leaves_a_frozen_node(self) -> None:
        client = Client([frozen(), Mock(response("200 OK", "7")).url])
        self.assertEqual(client.send(Request("GET", "/v1/x", WAIT)).json(), 7)

    def test_a_waiting_read_leaves_a_node_whose_route_has_failed(self) -> None:
        silent, other = frozen(), Mock(response("200 OK", "7")).url
        connect, seen = socket.create_connection, set[str]()

        def connect_once(address: tuple[str, int], timeout: float) -> socket.socket:
            url = f"{address[0]}:{address[1]}"
            if url == silent and url in seen:
                raise OSError(errno.EHOSTUNREACH, "No route to host")
            seen.add(url)
            return connect(address, timeout)

        with mock.patch("socket.create_connection", connect_once):
            self.assertEqual(Client([silent, other]).send(Request("GET", "/v1/x", WAIT)).json(), 7)

    def test_only_the_first_write_to_frozen_nodes_is_unknown(self) -> None:
        other = Mock(response("200 OK", "7"))
        client = Client([frozen(), frozen(), other.url])
        # The body exceeds the buffers of the connection, so sending it blocks.
        self.assertRaises(OutcomeUnknown, client.send, Request("POST", "/v1/x", WAIT, data=bytes(32 << 20)))
        self.assertEqual(other.heads, [])
        self.assertEqual(client.send(Request("POST", "/v1/x")).json(), 7)

    def test_slow_requests_on_a_live_node_complete_and_share_their_probes(self) -> None:
        slow = Mock(*[response("200 OK", "1")] * 20, after_probes=2)
        client = Client([slow.url, Mock(response("200 OK", "7")).url])
        with ThreadPoolExecutor(20) as pool:
            values = pool.map(client.send, [Request("POST", "/v1/x")] * 20)
        self.assertEqual([value.json() for value in values], [1] * 20)
        self.assertLess(slow.probes, 10)

    def test_a_frozen_node_is_kept_while_no_other_responds(self) -> None:
        with self.assertRaisesRegex(OutcomeUnknown, "timed out"):
            Client([frozen(), frozen()], write_timeout=6).send(Request("POST", "/v1/x"))
