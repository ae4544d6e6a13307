//! The loads without a broker.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use bytes::Bytes;
use purlin::Node;
use purlin::pipelines::{self, Message, Pipeline};

use super::parts::{Counter, Discard, GRACE, Timed, serve, start, stop_and_audit};
use crate::failure::{Failure, Fallible};
use crate::idle::watch_memory;
use crate::machine::processor_seconds;
use crate::peers::brokers::Stopwatch;
use crate::worker::{Arguments, Worker, runtime};

const LANES: u8 = 100;
const STALLED: [u8; 1] = [0];
/// The default of `Pipeline::in_flight`.
const IN_FLIGHT: u64 = 10_000;
/// How long the sink takes for a batch of 500 in a drain.
const WRITE_TAKES: Duration = Duration::from_millis(10);

pub(super) fn role(worker: &mut Worker, arguments: &Arguments) -> Result<(), Failure> {
    let (runtime, peak_bytes) = (runtime()?, watch_memory());
    let node = runtime.block_on(Box::pin(start(arguments.text(0)?)));
    let node = node.map_err(Failure::role("starting a node"))?;
    let keys = Vec::from_iter((0..LANES).map(|key| [key])).leak();
    let served = serve(worker, |load, name, messages| {
        let keys = if load == "plain" { &[] } else { &*keys };
        let source = Counter { messages, payload: Bytes::new(), keys };
        match load {
            "memory" => Ok([peak_bytes.load(Ordering::Relaxed) as f64, 0.0]),
            "drain" => runtime.block_on(Box::pin(drain(&node, name, source))),
            _ => runtime.block_on(Box::pin(pass(&node, name, source, load == "stalled"))),
        }
    });
    served.map_err(Failure::role("working"))
}

/// Returns the seconds and the processor seconds until all lanes that can move have ended.
async fn pass(node: &Node, name: &str, source: Counter, stalls: bool) -> Fallible<[f64; 2]> {
    let step = move |message: Message| async move {
        if stalls && message.key().is_some_and(|key| key[..] == STALLED) {
            std::future::pending::<()>().await;
        }
        Ok::<_, pipelines::Failure>(message)
    };
    let (all, pid) = (source.messages, std::process::id());
    let watch = Stopwatch::new(if stalls { all - all / u64::from(LANES) } else { all });
    let sink = Timed(Discard::default(), watch.clone());
    let before = processor_seconds(pid)?;
    let pipeline = Pipeline::read(name, source).each("step", step).to(sink);
    let pipeline = node.pipelines().start(pipeline)?;
    let seconds = [watch.seconds().await, processor_seconds(pid)? - before];
    if stalls {
        pipeline.stop(Duration::ZERO).await;
    } else {
        stop_and_audit(&pipeline, all).await?;
    }
    Ok(seconds)
}

/// Returns the seconds that a full pipeline takes to finish its messages and to stop.
async fn drain(node: &Node, name: &str, source: Counter) -> Fallible<[f64; 2]> {
    let watch = Stopwatch::new(IN_FLIGHT);
    let sink = Timed(Discard(WRITE_TAKES), watch.clone());
    let pipeline = node.pipelines().start(Pipeline::read::<Message>(name, source).to(sink))?;
    watch.seconds().await;
    let began = Instant::now();
    pipeline.stop(GRACE).await;
    let seconds = began.elapsed().as_secs_f64();
    stop_and_audit(&pipeline, pipeline.audit(None).await?.counts.read).await?;
    Ok([seconds, 0.0])
}
