//! The former names of renamed items, kept so that existing programs compile.

#![allow(missing_docs, reason = "each deprecation note names the documented item")]

use std::time::Duration;

use purlin_cluster::{MemberCallError, MembersRpc};
use purlin_core::{NodeId, NodeName};

use crate::{LogError, LogRead, Logs, Programs, ReadLog, logs::read_remote};

#[deprecated(note = "renamed to `SingletonLeases`")]
pub type Turns = crate::lease::SingletonLeases;
#[doc(hidden)]
pub use crate::programs::RunOutcome as Ran;
#[doc(hidden)]
pub use crate::programs::SetupError as TakePartError;
#[deprecated(note = "renamed to `HEARTBEAT_TIMEOUT`")]
pub const SILENT_MAX: Duration = crate::guard::HEARTBEAT_TIMEOUT;

impl Programs {
    #[doc(hidden)]
    #[deprecated(note = "renamed to `find_log`")]
    pub async fn has_log(&self, name: &str) -> Result<NodeName, LogError> {
        self.find_log(name).await
    }

    #[doc(hidden)]
    #[deprecated(note = "renamed to `stop_local`")]
    pub fn end_here(&self) {
        self.stop_local();
    }

    #[doc(hidden)]
    #[deprecated(note = "renamed to `longest_local_grace`")]
    #[must_use]
    pub fn grace_here(&self) -> Duration {
        self.longest_local_grace()
    }
}

impl Logs {
    #[doc(hidden)]
    #[deprecated(note = "renamed to `read_local`")]
    pub async fn read_here(&self, me: &NodeId, request: &ReadLog) -> LogRead {
        self.read_local(me, request).await
    }
}

#[doc(hidden)]
#[deprecated(note = "renamed to `read_remote`")]
pub async fn read_there(
    rpc: &MembersRpc,
    node: &NodeName,
    request: &ReadLog,
) -> Result<LogRead, MemberCallError> {
    read_remote(rpc, node, request).await
}
