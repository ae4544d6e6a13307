//! Decides which traces are recorded, before their spans are built.
//!
//! The SDK samples a span only after its fields are formatted and stored, so the decision is made
//! here. For a call that is not recorded, it reads two thread-local values and a few atomics.

use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering::Relaxed};

use opentelemetry::{
    Context, KeyValue,
    trace::{Link, SpanContext, SpanKind, TraceContextExt as _, TraceId, TraceState},
};
use opentelemetry_sdk::trace::{
    IdGenerator as _, RandomIdGenerator, SamplingDecision, SamplingResult, ShouldSample,
};
use purlin_core::TraceContext;

use super::variables::Variables;

const SAMPLER: &str = "OTEL_TRACES_SAMPLER";
const ARGUMENT: &str = "OTEL_TRACES_SAMPLER_ARG";
const SAMPLERS: &str = "always_on, always_off or traceidratio, each also with the prefix \
                        parentbased_, or parentbased_rate_limited";

/// The default limit of new traces. Unlike a ratio, a limit shows every request of a quiet node, and
/// its cost does not grow with the load.
const TRACES_PER_SECOND: u32 = 10;
/// The threshold that admits every trace id.
const ALL: u64 = 1 << 63;
const UNLIMITED: u32 = u32::MAX;

/// The sampling of this process.
static SAMPLING: Sampling = Sampling::new();

/// A sampling rule.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Policy {
    /// Whether a span with a parent is recorded exactly if the parent is.
    follows_parent: bool,
    /// A trace is recorded if 63 bits of its id are below this number.
    threshold: u64,
    /// The most traces that start in one second.
    per_second: u32,
}

impl Policy {
    pub(super) fn read(variables: &mut Variables) -> Self {
        let named = variables.parse(SAMPLER, SAMPLERS, |name| {
            let rule = name.strip_prefix("parentbased_");
            let known = ["always_on", "always_off", "traceidratio", "rate_limited"];
            let known = known.into_iter().find(|known| *known == rule.unwrap_or(name))?;
            (name != "rate_limited").then_some((rule.is_some(), known))
        });
        let Some((follows_parent, rule)) = named else {
            // The argument may be meant for another sampler, so the default does not read it.
            return Self { follows_parent: true, threshold: ALL, per_second: TRACES_PER_SECOND };
        };
        let (threshold, per_second) = match rule {
            "always_on" => (ALL, UNLIMITED),
            "always_off" => (0, 0),
            "traceidratio" => {
                let threshold = variables.parse(ARGUMENT, "a number from 0 to 1", threshold);
                (threshold.unwrap_or(ALL), UNLIMITED)
            }
            _ => (ALL, variables.number(ARGUMENT, TRACES_PER_SECOND)),
        };
        Self { follows_parent, threshold, per_second }
    }

    /// Makes this the rule of the process.
    pub(super) fn install(self) {
        SAMPLING.set(self);
        #[cfg(feature = "cluster")]
        purlin_net::rpc::tracer::install(&SAMPLING);
    }
}

#[expect(clippy::cast_possible_truncation, reason = "the product is at most 2^63")]
fn threshold(ratio: &str) -> Option<u64> {
    let ratio: f64 = ratio.parse().ok().filter(|ratio| (0.0..=1.0).contains(ratio))?;
    Some((ratio * ALL as f64) as u64)
}

/// A [`Policy`] that threads read without a lock, and the traces that may still start this second.
#[derive(Debug)]
struct Sampling {
    follows_parent: AtomicBool,
    threshold: AtomicU64,
    per_second: AtomicU32,
    budget: AtomicU32,
}

impl Sampling {
    const fn new() -> Self {
        Self {
            follows_parent: AtomicBool::new(true),
            threshold: AtomicU64::new(0),
            per_second: AtomicU32::new(0),
            budget: AtomicU32::new(0),
        }
    }

    fn set(&self, policy: Policy) {
        self.follows_parent.store(policy.follows_parent, Relaxed);
        self.threshold.store(policy.threshold, Relaxed);
        self.per_second.store(policy.per_second, Relaxed);
        self.refill();
    }

    fn refill(&self) {
        self.budget.store(self.per_second.load(Relaxed), Relaxed);
    }

    /// Whether a child of `parent` is recorded.
    fn continues(&self, parent: &TraceContext) -> bool {
        if self.follows_parent.load(Relaxed) {
            parent.flags & 1 == 1
        } else {
            self.admits(parent.trace_id)
        }
    }

    /// Whether a new trace is recorded. If so, takes it from the budget.
    fn starts(&self, may_start: &dyn Fn() -> bool) -> bool {
        // A node that only answers calls never uses its budget, so this runs for each of them.
        let is_drawn = || self.admits(RandomIdGenerator::default().new_trace_id().to_bytes());
        self.budget.load(Relaxed) > 0
            && (self.threshold.load(Relaxed) == ALL || is_drawn())
            && may_start()
            && self.budget.try_update(Relaxed, Relaxed, |left| left.checked_sub(1)).is_ok()
    }

    /// Compares the same bits as the `traceidratio` sampler of other OpenTelemetry programs.
    fn admits(&self, trace_id: [u8; 16]) -> bool {
        let low = trace_id.last_chunk().map_or(0, |low| u64::from_be_bytes(*low));
        low >> 1 < self.threshold.load(Relaxed)
    }
}

#[cfg(feature = "cluster")]
impl purlin_net::rpc::tracer::Tracer for Sampling {
    fn sample(
        &self,
        trace: Option<&TraceContext>,
        may_start: &dyn Fn() -> bool,
    ) -> Option<purlin_net::rpc::tracer::Sampled> {
        let parent = parent(trace);
        let is_recorded =
            parent.as_ref().map_or_else(|| self.starts(may_start), |it| self.continues(it));
        is_recorded.then_some(purlin_net::rpc::tracer::Sampled { parent })
    }

    fn context(&self, span: &tracing::Span) -> Option<TraceContext> {
        span.in_scope(entered)
    }
}

/// Allows new traces for another second.
pub(super) fn refill() {
    SAMPLING.refill();
}

/// Whether a new span without a `traceparent` field is recorded.
pub(super) fn records_span() -> bool {
    parent(None).map_or_else(|| SAMPLING.starts(&|| true), |parent| SAMPLING.continues(&parent))
}

/// Returns the parent of a new span in `trace`, or else in the current task's trace. An entered span
/// of the same trace takes priority, because it is nested more deeply.
pub(super) fn parent(trace: Option<&TraceContext>) -> Option<TraceContext> {
    match (trace.copied().or_else(purlin_process::current_trace), entered()) {
        (Some(trace), Some(entered)) if entered.trace_id != trace.trace_id => Some(trace),
        (trace, entered) => entered.or(trace),
    }
}

/// Returns the context of the span that this thread has entered.
pub(super) fn entered() -> Option<TraceContext> {
    Context::map_current(active)
}

fn active(context: &Context) -> Option<TraceContext> {
    if !context.has_active_span() {
        return None;
    }
    let span = context.span();
    Some(span.span_context()).filter(|ids| ids.is_valid()).map(|ids: &SpanContext| TraceContext {
        trace_id: ids.trace_id().to_bytes(),
        parent_id: ids.span_id().to_bytes(),
        flags: u8::from(ids.is_sampled()),
    })
}

/// The SDK's sampler. It checks only parents, because a span without one was sampled before it was built.
#[derive(Debug, Clone)]
pub(super) struct ParentSampler;

impl ShouldSample for ParentSampler {
    fn should_sample(
        &self,
        parent: Option<&Context>,
        _trace_id: TraceId,
        _name: &str,
        _kind: &SpanKind,
        _attributes: &[KeyValue],
        _links: &[Link],
    ) -> SamplingResult {
        let decision = match parent.and_then(active) {
            Some(parent) if !SAMPLING.continues(&parent) => SamplingDecision::Drop,
            _ => SamplingDecision::RecordAndSample,
        };
        let trace_state = parent
            .map_or_else(TraceState::default, |it| it.span().span_context().trace_state().clone());
        SamplingResult { decision, attributes: Vec::new(), trace_state }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sampling(sampler: &str, argument: &str) -> (Sampling, Vec<String>) {
        let pairs = [(SAMPLER, sampler), (ARGUMENT, argument)];
        let mut variables = Variables::new(pairs.into_iter().map(|(a, b)| (a.into(), b.into())));
        let sampling = Sampling::new();
        sampling.set(Policy::read(&mut variables));
        (sampling, variables.ignored)
    }

    fn started(sampling: &Sampling) -> usize {
        (0..10_000).filter(|_| sampling.starts(&|| true)).count()
    }

    #[test]
    fn by_default_ten_traces_start_in_each_second() {
        let (sampling, _) = sampling("", "");
        assert!(!sampling.starts(&|| false));
        assert_eq!(started(&sampling), 10);
        sampling.refill();
        sampling.refill();
        assert_eq!(started(&sampling), 10);
    }

    #[test]
    fn the_sampler_variables_select_how_many_traces_start() {
        for (sampler, argument, expected) in [
            ("always_on", "", 10_000..=10_000),
            (" ParentBased_Always_Off ", "", 0..=0),
            ("parentbased_traceidratio", "0.25", 2_000..=3_000),
            ("parentbased_rate_limited", "70", 70..=70),
        ] {
            let (sampling, ignored) = sampling(sampler, argument);
            assert!(expected.contains(&started(&sampling)) && ignored.is_empty(), "{sampler}");
        }
    }

    #[test]
    fn only_a_parent_based_sampler_follows_the_parent() {
        let parent = |flags| TraceContext { trace_id: [7; 16], parent_id: [1; 8], flags };
        for (sampler, expected) in [
            ("", [false, true]),
            ("parentbased_always_off", [false, true]),
            ("always_on", [true, true]),
            ("always_off", [false, false]),
        ] {
            let (sampling, _) = sampling(sampler, "");
            assert_eq!([0, 1].map(|flags| sampling.continues(&parent(flags))), expected);
        }
    }

    #[test]
    fn an_unusable_value_is_reported_with_what_is_expected() {
        assert!(sampling("xray", "").1[0].contains("\"xray\" is ignored: expected always_on"));
        assert!(sampling("traceidratio", "5%").1[0].ends_with("a number from 0 to 1"));
    }
}
