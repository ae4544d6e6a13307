//! The bounded queue between the threads that end spans and the thread that sends them.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use opentelemetry::Context;
use opentelemetry_proto::{
    tonic::{collector::trace::v1::ExportTraceServiceRequest, resource::v1::Resource},
    transform::{
        common::tonic::ResourceAttributesWithSchema,
        trace::tonic::group_spans_by_resource_and_scope,
    },
};
use opentelemetry_sdk::{
    error::OTelSdkResult,
    trace::{Span, SpanData, SpanProcessor},
};
use parking_lot::Mutex;
use prost::Message as _;
use tokio::sync::Notify;

use super::{
    collector::{self, Collector},
    variables::Variables,
};

/// Ended spans that wait for export. The SDK's own queue does not report what it drops.
#[derive(Debug)]
pub(super) struct SpanQueue {
    spans: Mutex<Vec<SpanData>>,
    spans_max: usize,
    batch_max: usize,
    /// The longest wait for a full batch.
    delay: Duration,
    resource: Mutex<Resource>,
    wake: Notify,
    is_closed: AtomicBool,
    exported: AtomicU64,
    failed: AtomicU64,
    dropped: AtomicU64,
}

impl SpanQueue {
    pub(super) fn new(service_name: &str, variables: &mut Variables) -> Self {
        let spans_max = variables.number("OTEL_BSP_MAX_QUEUE_SIZE", 2_048);
        let batch_max = variables.number("OTEL_BSP_MAX_EXPORT_BATCH_SIZE", 512).min(spans_max);
        Self {
            spans: Mutex::default(),
            spans_max: spans_max as usize,
            batch_max: batch_max as usize,
            delay: variables.millis("OTEL_BSP_SCHEDULE_DELAY", 5_000),
            resource: Mutex::new(collector::resource(service_name)),
            wake: Notify::new(),
            is_closed: AtomicBool::new(false),
            exported: AtomicU64::new(0),
            failed: AtomicU64::new(0),
            dropped: AtomicU64::new(0),
        }
    }

    pub(super) fn set_instance(&self, id: &str) {
        collector::add_instance(&mut self.resource.lock(), id);
    }

    /// Makes [`SpanQueue::send_until_closed`] send the remaining spans and return.
    pub(super) fn close(&self) {
        self.is_closed.store(true, Ordering::SeqCst);
        self.wake.notify_one();
    }

    pub(super) async fn send_until_closed(&self, mut collector: Collector) {
        loop {
            let _is_due = tokio::time::timeout(self.delay, self.wake.notified()).await;
            let is_closed = self.is_closed.load(Ordering::SeqCst);
            // Spans that end from now on wait for the next round, so that batches fill up.
            let due = self.spans.lock().len();
            for start in (0..due).step_by(self.batch_max) {
                let count = self.batch_max.min(due - start);
                let batch = self.spans.lock().drain(..count).collect();
                let is_accepted = collector.send(self.encode(batch)).await;
                let counter = if is_accepted { &self.exported } else { &self.failed };
                counter.fetch_add(count as u64, Ordering::Relaxed);
            }
            if is_closed {
                return;
            }
        }
    }

    pub(super) fn publish_metrics(&self) {
        for (result, count) in
            [("exported", &self.exported), ("failed", &self.failed), ("dropped", &self.dropped)]
        {
            metrics::counter!("purlin_otel_spans_total", "result" => result)
                .absolute(count.load(Ordering::Relaxed));
        }
    }

    fn push(&self, span: SpanData) {
        let mut spans = self.spans.lock();
        if spans.len() == self.spans_max {
            self.dropped.fetch_add(1, Ordering::Relaxed);
            return;
        }
        spans.push(span);
        if spans.len() == self.batch_max {
            self.wake.notify_one();
        }
    }

    fn encode(&self, batch: Vec<SpanData>) -> Vec<u8> {
        let mut resource_spans =
            group_spans_by_resource_and_scope(batch, &ResourceAttributesWithSchema::default());
        for spans in &mut resource_spans {
            spans.resource = Some(self.resource.lock().clone());
        }
        ExportTraceServiceRequest { resource_spans }.encode_to_vec()
    }
}

/// Puts each ended span into the queue.
#[derive(Debug)]
pub(super) struct Enqueue(pub(super) Arc<SpanQueue>);

impl SpanProcessor for Enqueue {
    fn on_start(&self, _span: &mut Span, _parent: &Context) {}

    fn on_end(&self, span: SpanData) {
        self.0.push(span);
    }

    fn force_flush(&self) -> OTelSdkResult {
        self.0.wake.notify_one();
        Ok(())
    }

    fn shutdown_with_timeout(&self, _timeout: Duration) -> OTelSdkResult {
        self.0.close();
        Ok(())
    }
}
