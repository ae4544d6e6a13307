//! Tests with a collector on loopback, which decodes what the exporter sends.

use std::{
    io::{BufRead as _, BufReader, Read as _, Write as _},
    net::TcpListener,
};

use opentelemetry_proto::tonic::{
    collector::trace::v1::ExportTraceServiceRequest, trace::v1::Span,
};
use prost::Message as _;
use tracing::{debug_span, subscriber::DefaultGuard};
use tracing_subscriber::layer::SubscriberExt as _;

use super::*;

/// An exporter of this thread's spans, and the request that its collector accepts.
struct Recording {
    exporter: Exporter,
    request: mpsc::Receiver<(Vec<String>, Vec<u8>)>,
    _subscriber: DefaultGuard,
}

impl Recording {
    /// Starts a collector that responds with each of `statuses` in turn. The sampling is that of the
    /// process, so all tests use the same.
    fn start(statuses: &'static [u16]) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let url = Signal::Traces.url(&format!("http://{}/", listener.local_addr().unwrap()));
        let (sender, request) = mpsc::channel();
        std::thread::spawn(move || {
            sender.send(
                statuses
                    .iter()
                    .map(|it| receive(&listener, *it))
                    .collect::<Vec<_>>()
                    .pop()
                    .unwrap(),
            )
        });
        let pairs = [
            ("OTEL_TRACES_SAMPLER", "parentbased_always_on"),
            ("OTEL_BSP_SCHEDULE_DELAY", "600000"),
            ("OTEL_EXPORTER_OTLP_HEADERS", "Authorization=Basic%20YQ==, x-tenant = 7,"),
        ];
        let variables = Variables::new(pairs.into_iter().map(|(a, b)| (a.into(), b.into())));
        let exporter = Exporter::start(&url, "orders", variables).unwrap();
        let subscriber = tracing_subscriber::registry().with(exporter.layer());
        Self { exporter, request, _subscriber: tracing::subscriber::set_default(subscriber) }
    }

    /// Returns the head of the request and its spans.
    fn finish(self) -> (Vec<String>, Vec<Span>) {
        self.exporter.shutdown();
        let (head, body) = self.request.recv_timeout(Duration::from_secs(60)).unwrap();
        let resources = ExportTraceServiceRequest::decode(&*body).unwrap().resource_spans;
        let scopes = resources.into_iter().flat_map(|resource| resource.scope_spans);
        (head, scopes.flat_map(|scope| scope.spans).collect())
    }
}

fn receive(listener: &TcpListener, status: u16) -> (Vec<String>, Vec<u8>) {
    let mut stream = BufReader::new(listener.accept().unwrap().0);
    let lines = stream.by_ref().lines().map(Result::unwrap);
    let head: Vec<_> = lines.take_while(|line| !line.is_empty()).collect();
    let length = head.iter().find_map(|line| line.strip_prefix("content-length: ")).unwrap();
    let mut body = vec![0; length.parse().unwrap()];
    stream.read_exact(&mut body).unwrap();
    let response = format!("HTTP/1.1 {status} X\r\nconnection: close\r\ncontent-length: 0\r\n\r\n");
    stream.get_mut().write_all(response.as_bytes()).unwrap();
    (head, body)
}

fn names(spans: &[Span]) -> Vec<&str> {
    spans.iter().map(|span| span.name.as_str()).collect()
}

// Runs inside a runtime, where starting a second runtime on the same thread would panic.
#[tokio::test]
async fn only_spans_with_the_span_target_reach_the_collector() {
    let recording = Recording::start(&[200]);
    debug_span!(target: SPAN_TARGET, "checkout").in_scope(|| ());
    debug_span!("unrelated").in_scope(|| ());
    assert_eq!(names(&recording.finish().1), ["checkout"]);
}

#[test]
fn a_span_with_a_traceparent_continues_that_trace() {
    let recording = Recording::start(&[200]);
    let traceparent = format!("00-{}-{}-01", "07".repeat(16), "08".repeat(8));
    debug_span!(target: SPAN_TARGET, parent: None, "call", traceparent)
        .in_scope(|| debug_span!(target: SPAN_TARGET, "child").in_scope(|| ()));
    debug_span!(target: SPAN_TARGET, "separate", traceparent = "invalid").in_scope(|| ());
    let [child, call, separate] = recording.finish().1.try_into().unwrap();
    assert_eq!((call.trace_id, call.parent_span_id), (vec![7; 16], vec![8; 8]));
    assert_eq!((child.trace_id, child.parent_span_id), (vec![7; 16], call.span_id));
    assert!(separate.parent_span_id.is_empty());
}

#[test]
fn no_span_of_an_unsampled_trace_is_exported() {
    let recording = Recording::start(&[200]);
    let traceparent = format!("00-{}-{}-00", "07".repeat(16), "08".repeat(8));
    debug_span!(target: SPAN_TARGET, "call", traceparent)
        .in_scope(|| debug_span!(target: SPAN_TARGET, "child").in_scope(|| ()));
    debug_span!(target: SPAN_TARGET, "sampled").in_scope(|| ());
    assert_eq!(names(&recording.finish().1), ["sampled"]);
}

#[test]
fn a_span_ends_when_it_is_closed_and_not_at_its_last_exit() {
    let recording = Recording::start(&[200]);
    let waiting = debug_span!(target: SPAN_TARGET, "waiting");
    waiting.in_scope(|| ());
    debug_span!(target: SPAN_TARGET, "meanwhile").in_scope(|| ());
    drop(waiting);
    let [meanwhile, waiting] = recording.finish().1.try_into().unwrap();
    assert!(waiting.end_time_unix_nano >= meanwhile.end_time_unix_nano);
}

#[test]
fn a_request_has_the_configured_headers() {
    let recording = Recording::start(&[200]);
    debug_span!(target: SPAN_TARGET, "checkout").in_scope(|| ());
    let (head, _) = recording.finish();
    for line in ["POST /v1/traces HTTP/1.1", "authorization: Basic YQ==", "x-tenant: 7"] {
        assert!(head.iter().any(|it| it == line), "{line} is not in {head:?}");
    }
}

#[test]
fn a_batch_is_sent_again_after_an_overload_status() {
    let recording = Recording::start(&[429, 200]);
    debug_span!(target: SPAN_TARGET, "checkout").in_scope(|| ());
    assert_eq!(names(&recording.finish().1), ["checkout"]);
}

#[test]
fn an_endpoint_that_is_not_an_http_url_is_refused() {
    for endpoint in ["", "not a url", "http://not a url", "grpc://127.0.0.1:4317"] {
        assert!(Exporter::new(endpoint, "orders").is_err(), "{endpoint}");
    }
}

#[cfg(feature = "cluster")]
mod calls {
    use purlin_process::{
        Address, Context, Envelope, ExitReason, Handle, Inbound, Message, MessageKind,
        RemoteServer, Server, SpawnOptions, Undelivered,
    };

    use super::*;
    use crate::{DevAuthority, Node};

    const WITHIN: Duration = Duration::from_secs(60);

    /// Passes each call on to the next relay.
    struct Relay(Option<Address<Self>>);

    #[derive(serde::Serialize, serde::Deserialize)]
    struct Pass;

    impl Message for Pass {
        type Reply = ();
        const NAME: &'static str = "Relay.pass";
    }

    impl Server for Relay {
        const KIND: &'static str = "Relay";
        type Args = Option<Address<Self>>;

        async fn init(next: Self::Args, _: &mut Context<Self>) -> Result<Self, ExitReason> {
            Ok(Self(next))
        }
    }

    impl Handle<Pass> for Relay {
        async fn handle(&mut self, Pass: Pass, _: &mut Context<Self>) {
            if let Some(next) = &self.0 {
                next.call(Pass).await.unwrap();
            }
        }
    }

    impl RemoteServer for Relay {
        fn receive(
            _: MessageKind,
            payload: &[u8],
            inbound: Inbound,
        ) -> Result<Envelope<Self>, Undelivered> {
            inbound.decode::<Self, Pass>(payload)
        }
    }

    /// Starts a relay on `node`, and returns its address as seen from `from`.
    async fn relay(node: &Node, next: Option<Address<Relay>>, from: &Node) -> Address<Relay> {
        node.processes().spawn_remote::<Relay>(next, SpawnOptions::named("relay")).await.unwrap();
        from.cluster().wait_for_members(3, WITHIN).await.unwrap();
        from.remote().whereis(&node.id().name, "relay", WITHIN).await.unwrap().unwrap()
    }

    #[tokio::test]
    async fn a_chain_of_process_calls_is_one_chain_of_spans() {
        let authority = DevAuthority::new().unwrap();
        let node = |name| Node::builder().name(name).dev(&authority);
        let n1 = node("n1").start().await.unwrap();
        let n2 = node("n2").join([n1.cluster_addr()]).start().await.unwrap();
        let n3 = node("n3").join([n1.cluster_addr()]).start().await.unwrap();
        let first = relay(&n2, Some(relay(&n3, None, &n2).await), &n1).await;
        let recording = Recording::start(&[200]);
        first.call(Pass).await.unwrap();

        let (_, spans) = recording.finish();
        let child_of = |id: &[u8]| spans.iter().find(|span| span.parent_span_id == id);
        let chain = std::iter::successors(child_of(&[]), |span| child_of(&span.span_id));
        let chain: Vec<_> = chain.cloned().collect();
        assert_eq!(names(&chain), ["call", "handle_call", "call", "handle_call"], "{spans:?}");
        assert!(chain.iter().all(|span| span.trace_id == chain[0].trace_id));
    }
}
