//! The bounds of one node's pubsub.

use std::num::NonZeroUsize;

/// The resource limits of pubsub. The defaults suit a node with 1 GiB of memory.
///
/// Per node: peers may have other limits. A message above a receiver's limit for the `stream`
/// channel is refused by the sender's transport.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Limits {
    /// The maximum payload size. `PubSub::start` checks that it fits the `stream`
    /// channel's message limit together with the topic and headers, for which 2 KiB is enough.
    /// Large messages delay the messages behind them. Default 1 MiB (an estimate).
    pub message_bytes_max: NonZeroUsize,
    /// The maximum number of subscriptions on this node. Further ones are refused. An empty
    /// subscription uses about 1 KiB. Default 100,000 (an estimate).
    pub subscriptions_max: NonZeroUsize,
    /// The maximum number of topics and patterns that a node announces individually and stores per
    /// peer. A node above the limit is sent all messages and filters them locally, which saves
    /// memory but adds traffic. An entry uses about 100 bytes per peer. Default 50,000 (an
    /// estimate).
    pub interest_max: NonZeroUsize,
    /// The maximum number of topics without local subscribers whose counters and route are kept, at
    /// about 500 bytes each. Above the limit, idle topics are evicted and their counters restart
    /// from zero. Default 4,096 (an estimate).
    pub idle_topics_max: usize,
}

impl Default for Limits {
    fn default() -> Self {
        let literal = |value| NonZeroUsize::new(value).expect("a literal above zero");
        Self {
            message_bytes_max: literal(1 << 20),
            subscriptions_max: literal(100_000),
            interest_max: literal(50_000),
            idle_topics_max: 4_096,
        }
    }
}
