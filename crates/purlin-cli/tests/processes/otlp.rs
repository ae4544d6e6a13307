//! Tests the OTLP export of real nodes, from the data of a collector that decodes their requests with
//! the protocol's own message definitions.

use std::{
    collections::BTreeSet,
    io::{BufRead as _, BufReader, Read as _, Write as _},
    net::{TcpListener, TcpStream},
    sync::{Arc, Mutex},
    thread,
};

use opentelemetry_proto::tonic::{
    collector::{metrics::v1::ExportMetricsServiceRequest, trace::v1::ExportTraceServiceRequest},
    common::v1::{KeyValue, any_value},
    metrics::v1::{Metric, metric::Data},
    resource::v1::Resource,
    trace::v1::Span,
};
use prost::Message as _;

use crate::{
    monitoring::request,
    support::{Cluster, Sandbox, TIMEOUT, wait_until, wait_until_or},
};

/// What a collector has received, each item with the name of its node.
#[derive(Default)]
struct Received {
    spans: Vec<(String, Span)>,
    metrics: Vec<(String, Metric)>,
}

/// Starts a cluster that exports to `listener` without delay.
fn cluster(nodes: u16, listener: &TcpListener, more: &[(&'static str, &str)]) -> Cluster {
    let mut sandbox = Sandbox::new();
    let endpoint = format!("http://{}", listener.local_addr().unwrap());
    let base = [("OTEL_EXPORTER_OTLP_ENDPOINT", &*endpoint), ("OTEL_BSP_SCHEDULE_DELAY", "50")];
    sandbox.env.extend(base.iter().chain(more).map(|(name, value)| (*name, (*value).to_owned())));
    Cluster::start_with(sandbox, nodes, &[])
}

fn cluster_with_collector(
    nodes: u16,
    more: &[(&'static str, &str)],
) -> (Cluster, Arc<Mutex<Received>>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let (accepting, received) = (listener.try_clone().unwrap(), Arc::default());
    let shared = Arc::clone(&received);
    thread::spawn(move || {
        for stream in accepting.incoming().flatten() {
            let received = Arc::clone(&shared);
            thread::spawn(move || collect(stream, &received));
        }
    });
    (cluster(nodes, &listener, more), received)
}

fn collect(stream: TcpStream, received: &Mutex<Received>) -> Option<()> {
    let mut stream = BufReader::new(stream);
    loop {
        let lines = stream.by_ref().lines().map_while(Result::ok);
        let head: Vec<_> = lines.take_while(|line| !line.is_empty()).collect();
        let length = head.iter().find_map(|line| line.strip_prefix("content-length: "))?;
        let mut body = vec![0; length.parse().unwrap()];
        stream.read_exact(&mut body).ok()?;
        assert!(head.iter().any(|line| line == "content-type: application/x-protobuf"));
        received.lock().unwrap().add(&head[0], &body);
        stream.get_mut().write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n").ok()?;
    }
}

impl Received {
    fn add(&mut self, request_line: &str, body: &[u8]) {
        let node = |it: Option<Resource>| text(&it.unwrap().attributes, "service.instance.id");
        if request_line == "POST /v1/traces HTTP/1.1" {
            for sent in ExportTraceServiceRequest::decode(body).unwrap().resource_spans {
                let (node, scopes) = (node(sent.resource), sent.scope_spans.into_iter());
                self.spans.extend(scopes.flat_map(|it| it.spans).map(|it| (node.clone(), it)));
            }
            return;
        }
        assert_eq!(request_line, "POST /v1/metrics HTTP/1.1");
        for sent in ExportMetricsServiceRequest::decode(body).unwrap().resource_metrics {
            let (node, scopes) = (node(sent.resource), sent.scope_metrics.into_iter());
            self.metrics.extend(scopes.flat_map(|it| it.metrics).map(|it| (node.clone(), it)));
        }
    }

    /// Draws the descendants of the span `parent` in `trace`, one line each, indented by depth.
    fn tree(&self, trace: &[u8], parent: &[u8], depth: usize) -> String {
        let spans = self.spans.iter();
        let children = spans.filter(|(_, it)| it.trace_id == trace && it.parent_span_id == parent);
        let draw = |(node, span): &(String, Span)| {
            let line = format!("{node} {} {}", span.name, text(&span.attributes, "method"));
            let below = self.tree(trace, &span.span_id, depth + 1);
            format!("{}{}\n{below}", "  ".repeat(depth), line.trim_end())
        };
        children.map(draw).collect()
    }

    /// Draws every trace that started without a parent.
    fn trees(&self) -> Vec<String> {
        let roots = self.spans.iter().filter(|(_, span)| span.parent_span_id.is_empty());
        roots.map(|(_, root)| self.tree(&root.trace_id, &[], 0)).collect()
    }
}

fn text(attributes: &[KeyValue], key: &str) -> String {
    let value = attributes.iter().find(|it| it.key == key).and_then(|it| it.value.clone()?.value);
    if let Some(any_value::Value::StringValue(text)) = value { text } else { String::new() }
}

/// A follower asks the leader for the read index, and the leader confirms it with the third node.
#[test]
fn a_request_is_one_trace_across_three_nodes() {
    let (cluster, received) = cluster_with_collector(3, &[]);
    let has_chain = |tree: &str, [first, leader, third]: [u16; 3]| {
        let start = [
            format!("n{first} GET /v1/kv\n"),
            format!("  n{first} call raft.read_index\n"),
            format!("    n{leader} handle_call raft.read_index\n"),
        ];
        let end = format!("\n      n{leader} call raft.confirm\n        n{third} handle_call");
        tree.starts_with(&start.concat()) && tree.contains(&end)
    };
    let orders = [[1, 2, 3], [1, 3, 2], [2, 1, 3]];
    let find = || {
        for port in [cluster.http_port, cluster.http_port + 1] {
            request(port, "GET", "/v1/kv", "");
        }
        let mut trees = received.lock().unwrap().trees().into_iter();
        trees.find(|tree| orders.into_iter().any(|order| has_chain(tree, order)))
    };
    let all = || received.lock().unwrap().trees().concat();
    println!("{}", wait_until_or("a trace has all three nodes", TIMEOUT, find, all));
}

#[test]
fn a_request_is_recorded_exactly_if_its_traceparent_is_sampled() {
    let (cluster, received) = cluster_with_collector(1, &[]);
    for (trace, flags) in [("0a", "00"), ("0b", "01")] {
        let header = format!("traceparent: 00-{}-{}-{flags}\r\n", trace.repeat(16), "01".repeat(8));
        request(cluster.http_port, "PUT", "/v1/kv/greeting", &header).unwrap();
    }
    let tree = |trace| received.lock().unwrap().tree(&[trace; 16], &[1; 8], 0);
    let is_complete = || (tree(0x0b) == "n1 PUT /v1/kv/{key}\n  n1 raft_command\n").then_some(());
    wait_until_or("the sampled trace arrives", TIMEOUT, is_complete, || tree(0x0b));
    assert!(received.lock().unwrap().spans.iter().all(|(_, span)| span.trace_id != [0x0a; 16]));
}

#[test]
fn the_collector_receives_every_metric_of_a_scrape() {
    let (cluster, received) = cluster_with_collector(1, &[("OTEL_METRIC_EXPORT_INTERVAL", "200")]);
    let scrape = request(cluster.http_port, "GET", "/metrics", "").unwrap();
    let types = scrape.lines().filter_map(|line| line.strip_prefix("# TYPE "));
    let expected: BTreeSet<_> = types.map(|it| format!("n1 {it}")).collect();
    assert!(expected.contains("n1 purlin_server_request_seconds histogram"), "{expected:?}");
    let missing = || {
        let describe = |(node, metric): &(String, Metric)| {
            let kind = match metric.data.as_ref()? {
                Data::Sum(sum) if sum.is_monotonic && !sum.data_points.is_empty() => "counter",
                Data::Gauge(gauge) if !gauge.data_points.is_empty() => "gauge",
                Data::Histogram(it) if it.data_points.first()?.count > 0 => "histogram",
                _ => return None,
            };
            Some(format!("{node} {} {kind}", metric.name))
        };
        &expected - &received.lock().unwrap().metrics.iter().filter_map(describe).collect()
    };
    let is_complete = || missing().is_empty().then_some(());
    wait_until_or("all metrics arrive", TIMEOUT, is_complete, || format!("{:?}", missing()));
}

#[test]
fn a_collector_that_never_responds_costs_only_counted_data() {
    // The kernel accepts the connections, and no thread reads them.
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let variables = [
        ("OTEL_TRACES_SAMPLER", "always_on"),
        ("OTEL_BSP_MAX_QUEUE_SIZE", "16"),
        // A request that waited for the export would outlast the test.
        ("OTEL_EXPORTER_OTLP_TRACES_TIMEOUT", "3600000"),
        ("OTEL_EXPORTER_OTLP_METRICS_TIMEOUT", "100"),
    ];
    let cluster = cluster(1, &listener, &variables);
    for _ in 0..100 {
        request(cluster.http_port, "GET", "/v1/members", "").unwrap();
    }
    wait_until("the losses are counted", TIMEOUT, || {
        let scrape = request(cluster.http_port, "GET", "/metrics", "")?;
        let count = |series: &str| {
            scrape.lines().find_map(|line| line.strip_prefix(series)?.trim().parse::<u64>().ok())
        };
        let dropped = count("purlin_otel_spans_total{result=\"dropped\"}")?;
        count("purlin_otel_exports_total{signal=\"metrics\",outcome=\"unknown\"}")?;
        // One batch is in the request and one is in the queue.
        (dropped >= 100 - 2 * 16).then_some(())
    });
}
