//! The members of the cluster, as the contacted node sees them.

use std::collections::BTreeMap;

use purlin_api::cluster;
use serde::Deserialize;

use crate::{
    Client, Error, Request,
    stream::{ResumeScope, Watch},
};

impl Client {
    /// Lists the members, including those that are down or have left.
    pub async fn members(&self) -> Result<Vec<Member>, Error> {
        #[derive(Deserialize)]
        struct Members {
            members: Vec<Member>,
        }
        Ok(self.json::<Members>(Request::to(cluster::ListMembers::new(), ())).await?.members)
    }

    /// Streams membership events, starting with those that the node retains.
    pub async fn watch_members(&self) -> Result<Watch<MemberEvent>, Error> {
        self.watch(Request::to(cluster::WatchEvents::new(), ()), ResumeScope::SameNode).await
    }
}

/// One incarnation of a node.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[non_exhaustive]
pub struct Member {
    /// The node's name.
    pub name: String,
    /// The number of this start of the node.
    pub incarnation: u64,
    /// `alive`, `suspect`, `down` or `left`.
    pub state: String,
    /// Whether the node is handing off its work before it stops.
    pub draining: bool,
    /// The address of its HTTP API, if it serves one.
    pub http_addr: Option<String>,
    /// Its failure zone.
    pub zone: Option<String>,
    /// Its roles.
    pub roles: Vec<String>,
    /// Its labels.
    pub labels: BTreeMap<String, String>,
}

/// A change in the contacted node's view of the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[non_exhaustive]
pub struct MemberEvent {
    /// The time of the event, in Unix milliseconds.
    pub at_ms: u64,
    /// The kind of event, such as `suspected`.
    pub kind: String,
    /// The member that the event concerns.
    pub node: Option<String>,
    /// A description, for people.
    pub text: String,
}
