//! Reads this node's call counters, queues and elections.

use purlin_cluster::Remote;
use purlin_core::{NodeName, event_log::Reader};
use purlin_net::{Rpc, Transport};
use purlin_process::{ProcessInfo, Processes, guard::ServedCalls};

use crate::workload::{Calls, Queue, Sample};

/// How many of the fullest mailboxes are followed.
const MAILBOXES_MAX: usize = 8;
/// How many mailboxes are read per second on average. With more processes, seconds are skipped.
const MAILBOXES_PER_SECOND: usize = 20_000;

#[derive(Debug)]
pub(crate) struct Sampler {
    pub(crate) rpc: Rpc,
    pub(crate) remote: Remote,
    pub(crate) processes: Processes,
    pub(crate) transport: Transport,
    pub(crate) backlog_bytes_max: usize,
}

impl Sampler {
    /// Takes the sample of the given `second` since the start.
    pub(crate) fn sample(&self, second: usize, log: &mut Reader<(String, NodeName)>) -> Sample {
        // Raft's calls have no name. They time out whenever a group lacks a majority, which is no
        // fault of the callee.
        let named = self.rpc.peer_calls().into_iter().filter(|it| it.method_name.is_some());
        let calls = named.chain(self.remote.peer_calls());
        let calls = calls.map(|it| {
            let failed = it.failures + it.overloaded + it.rejected + it.timeouts;
            let ended = it.successes + failed;
            Calls { peer: it.peer, method: it.method, name: it.method_name, ended, failed }
        });
        let (rpc, processes) = (self.rpc.served(), self.processes.served());
        let queues_every = self.processes.live() / MAILBOXES_PER_SECOND + 1;
        Sample {
            calls: calls.collect(),
            served: ServedCalls {
                received: rpc.received + processes.received,
                in_time: rpc.in_time + processes.in_time,
                late: rpc.late + processes.late,
            },
            queues: second.is_multiple_of(queues_every).then(|| self.queues()),
            elections: std::iter::from_fn(|| log.try_next())
                .flatten()
                .map(|it| (*it).clone())
                .collect(),
        }
    }

    fn queues(&self) -> Vec<Queue> {
        let mut queues: Vec<_> =
            self.processes.fullest_mailboxes(MAILBOXES_MAX).iter().map(mailbox).collect();
        for peer in self.transport.peers() {
            if let Some(length @ 1..) = peer.stats().iter().map(|it| it.backlog_bytes).max() {
                let name = format!("the backlog to {} in bytes", peer.name());
                // The bulk channel has a higher limit.
                queues.push(Queue {
                    name,
                    length,
                    limit: length.max(self.backlog_bytes_max as u64),
                });
            }
        }
        queues
    }
}

/// Measures a mailbox in messages or in bytes, whichever is closer to its limit.
fn mailbox(info: &ProcessInfo) -> Queue {
    let is_bytes = info.mailbox_bytes.saturating_mul(info.mailbox_messages_max)
        > info.mailbox_messages.saturating_mul(info.mailbox_bytes_max);
    let (unit, length, limit) = match is_bytes {
        true => (" in bytes", info.mailbox_bytes, info.mailbox_bytes_max),
        false => ("", info.mailbox_messages, info.mailbox_messages_max),
    };
    let name = match &info.name {
        Some(name) => format!("the mailbox of {name}{unit}"),
        None => format!("the mailbox of {} {}{unit}", info.kind, info.pid.process),
    };
    Queue { name, length: length as u64, limit: limit as u64 }
}
