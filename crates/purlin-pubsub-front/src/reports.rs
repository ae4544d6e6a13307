//! Reports the busiest topics.

use purlin_api::topics::{TopicReport, TopicsReport};
use purlin_pubsub::{PubSub, TopicStats};

/// The maximum number of topics in a listing. The busiest are listed.
const TOPICS_MAX: usize = 256;

/// Lists the busiest topics of this node.
#[must_use]
pub fn topics_report(pubsub: &PubSub) -> TopicsReport {
    let topics: Vec<TopicReport> = pubsub.topics(TOPICS_MAX).iter().map(topic_report).collect();
    TopicsReport { rate_per_s: topics.iter().map(|topic| topic.rate_per_s).sum(), topics }
}

fn topic_report(stats: &TopicStats) -> TopicReport {
    let messages = stats.published + stats.received;
    TopicReport {
        topic: stats.topic.as_str().to_owned(),
        rate_per_s: stats.rate as f64,
        messages,
        bytes: stats.bytes,
        local_subscribers: stats.subscribers as u64,
        delivered: stats.delivered,
        lost: stats.lost,
        summary: format!("{messages} in total, {} delivered on this node", stats.delivered),
    }
}
