//! The alarm `other_history`: data from another founding of the cluster or of a Raft group.

use purlin::consensus::Raft;
use purlin_net::Transport;

/// Returns one sentence for the refused nodes, and one for the refused Raft logs of this node.
pub(crate) fn texts(transport: &Transport, raft: Option<&Raft>) -> Vec<String> {
    let me = &transport.node().name;
    let mut texts = Vec::new();
    let foreign = transport.foreign_nodes();
    let own = transport.history().borrow().clone();
    if let Some(own) = own.filter(|_| !foreign.is_empty()) {
        let others: Vec<_> =
            foreign.iter().map(|it| format!("{} (history {})", it.node.name, it.history)).collect();
        texts.push(format!(
            "{me} (history {own}) refuses {}, because their data comes from different foundings of \
             the cluster: stop the node with the outdated disk, move its data directory aside to \
             keep that data, and start it again",
            others.join(", ")
        ));
    }
    let groups = raft.map(Raft::foreign_groups).unwrap_or_default();
    if let Some(first) = groups.first() {
        let more = match groups.len() {
            1 => String::new(),
            count => format!(" and {} more", count - 1),
        };
        texts.push(format!(
            "the log of group {first}{more} on {me} is not part of the leader's history and serves \
             no reads: stop {me}, move its data directory aside to keep that data, and start it again"
        ));
    }
    texts
}
