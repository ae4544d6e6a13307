//! The cost of tracing and metrics for remote calls, and the duration of a large scrape.

use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::time::Instant;

use purlin::otel::Exporter;
use purlin_server::HttpConfig;
use tracing_subscriber::prelude::*;

use crate::case::{
    Bar, Case, Comparison, Contender, LimitRow, Measurement, Readings, RowSpec, Unit,
};
use crate::deployment::Deployment;
use crate::failure::Failure;
use crate::harness::Harness;
use crate::worker::{Arguments, Role, Worker, runtime};
use crate::{nodes, remote};

/// The subprocess roles of the telemetry benchmarks.
pub(crate) const ROLES: &[(&str, Role)] = &[
    ("traced-server", |worker, arguments| traced(remote::server, worker, arguments)),
    ("traced-caller", |worker, arguments| traced(remote::caller, worker, arguments)),
    ("scraped-node", scraped_node),
];

/// The number of series that are added to the node's own.
const SERIES: usize = 10_000;

pub(crate) fn cases() -> Vec<Case> {
    vec![
        Case::Comparison(Comparison {
            name: "telemetry-call-64",
            about: "remote-call-64 with the metrics recorder and the span export at its default sampling",
            contenders: &[
                Contender { name: "ours", needs: &[], start: traced_calls },
                Contender { name: "both off", needs: &[], start: |it| remote::calls(it, 64) },
            ],
            rows: &[RowSpec {
                name: "telemetry-call-rate",
                unit: Unit::PerSecond("calls", 1),
                peers: &["both off"],
                bar: Bar::AtLeast(0.95),
            }],
        }),
        Case::Measurement(Measurement {
            name: "metrics-scrape",
            about: "GET /metrics with 10,000 added series of two labels; the median of 21 requests",
            rows: &[LimitRow { name: "metrics-scrape-10k", unit: "ms", limit: 20.0 }],
            read: scrapes,
        }),
    ]
}

fn traced_calls(harness: &Harness) -> Result<Deployment, Failure> {
    let cluster = harness.new_folder("traced-calls")?;
    let server = harness.role("traced-server", &[&cluster])?;
    let caller = harness.role("traced-caller", &[&cluster, "64", &server.ready])?;
    Ok(Deployment::with_driver(caller).passive(server))
}

/// Runs `role` with the metrics recorder, and exports its spans to a thread that discards them.
fn traced(role: Role, worker: &mut Worker, arguments: &Arguments) -> Result<(), Failure> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).map_err(Failure::os("listening"))?;
    let endpoint = format!("http://{}", listener.local_addr().map_err(Failure::os("listening"))?);
    std::thread::spawn(move || listener.incoming().flatten().for_each(|it| drop(discard(it))));
    let exporter = Exporter::new(&endpoint, "bench").map_err(Failure::role("exporting spans"))?;
    tracing_subscriber::registry().with(exporter.layer()).init();
    purlin_server::install_metrics().map_err(Failure::role("recording metrics"))?;
    role(worker, arguments)
}

/// Accepts one OTLP request.
fn discard(stream: TcpStream) -> io::Result<()> {
    let mut stream = BufReader::new(stream);
    let head = stream.by_ref().lines().map_while(Result::ok).take_while(|line| !line.is_empty());
    let lengths =
        head.filter_map(|line| line.strip_prefix("content-length: ")?.parse::<u64>().ok());
    let length = lengths.sum();
    io::copy(&mut stream.by_ref().take(length), &mut io::sink())?;
    stream.get_mut().write_all(b"HTTP/1.1 200 OK\r\nconnection: close\r\ncontent-length: 0\r\n\r\n")
}

/// Runs a node with an HTTP server and [`SERIES`] counters.
fn scraped_node(worker: &mut Worker, arguments: &Arguments) -> Result<(), Failure> {
    purlin_server::install_metrics().map_err(Failure::role("recording metrics"))?;
    for number in 0..SERIES {
        let labels = [("route", format!("/shop/{}", number / 100)), ("status", "200".to_owned())];
        metrics::counter!(format!("shop_{}_total", number % 100), &labels).increment(1);
    }
    let runtime = runtime()?;
    let node = runtime.block_on(nodes::start(arguments.text(0)?, "scraped", &[]))?;
    let config = HttpConfig::new(SocketAddr::from((Ipv4Addr::LOCALHOST, 0)));
    let server = runtime.block_on(purlin_server::serve(node, config));
    let server = server.map_err(Failure::role("serving HTTP"))?;
    worker.ready(&server.local_addr().to_string());
    while worker.next_round().is_some() {}
    Ok(())
}

fn scrapes(harness: &Harness, _quick: bool) -> Result<Readings, Failure> {
    let node = harness.role("scraped-node", &[&harness.new_folder("scrape")?])?;
    let mut millis = Vec::new();
    for _ in 0..21 {
        let started = Instant::now();
        let text = scrape(&node.ready).map_err(Failure::os("scraping /metrics"))?;
        millis.push(started.elapsed().as_secs_f64() * 1e3);
        let found = text.lines().filter(|line| line.starts_with("shop_")).count();
        if found != SERIES {
            return Err(Failure::Role(format!("/metrics has {found} of {SERIES} series")));
        }
    }
    millis.sort_by(f64::total_cmp);
    Ok(vec![vec![millis[millis.len() / 2]]])
}

fn scrape(address: &str) -> io::Result<String> {
    let mut stream = TcpStream::connect(address)?;
    stream.write_all(b"GET /metrics HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n\r\n")?;
    io::read_to_string(stream)
}
