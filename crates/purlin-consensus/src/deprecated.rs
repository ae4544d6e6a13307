//! Former names of renamed items.
#![allow(missing_docs, reason = "each note names the replacement")]

use std::time::Duration;

use crate::{
    Group, GroupStatus, Machine, Raft, ReadError, ReadResult,
    group::guarantee::{Linearizable, Stale},
};

pub(crate) mod erased {
    pub use crate::erased::ErasedMachine as Erased;
    #[deprecated(note = "renamed to `IssuedEffect`")]
    pub type Issued = crate::erased::IssuedEffect;
}

pub(crate) mod group {
    #[deprecated(note = "renamed to `Committed`")]
    pub type Done<R> = crate::group::Committed<R>;
    #[deprecated(note = "renamed to `ReadResult`")]
    pub type Seen<T, G> = crate::group::ReadResult<T, G>;
}

pub(crate) mod hosted {
    #[doc(hidden)]
    pub use crate::hosted::Response as Answer;
    #[deprecated(note = "renamed to `tick_delay`")]
    #[must_use]
    pub fn say_after(time: crate::LogTime, timer: crate::LogTime) -> std::time::Duration {
        crate::hosted::tick_delay(time, timer)
    }
}

pub(crate) mod machine {
    #[doc(hidden)]
    pub use crate::machine::NodeStatus as Seen;
    #[doc(hidden)]
    pub use crate::machine::ProcessExit as Ended;
    #[deprecated(note = "renamed to `QueryReply`")]
    pub type Told = crate::machine::QueryReply;
}

pub(crate) mod node {
    pub use crate::node::MessageSink as Courier;
    #[deprecated(note = "renamed to `Dependencies`")]
    pub type Ground = crate::node::Dependencies;
}

pub(crate) mod snapshot {
    #[doc(hidden)]
    pub use crate::snapshot::SnapshotError as Cut;
}

#[doc(hidden)]
impl<M: Machine> Group<M> {
    #[deprecated(note = "renamed to `query`")]
    pub async fn ask(
        &self,
        query: &[u8],
        within: Duration,
    ) -> Result<ReadResult<Vec<u8>, Linearizable>, ReadError> {
        self.query(query, within).await
    }

    #[deprecated(note = "renamed to `long_poll`")]
    pub async fn news(
        &self,
        query: &[u8],
        min_index: u64,
    ) -> Result<ReadResult<Vec<u8>, Stale>, ReadError> {
        self.long_poll(query, min_index).await
    }
}

#[doc(hidden)]
impl Raft {
    #[deprecated(note = "renamed to `health_problems`")]
    #[must_use]
    pub fn ailments(&self) -> Vec<String> {
        self.health_problems()
    }
}

#[doc(hidden)]
impl GroupStatus {
    #[deprecated(note = "renamed to `health_problem`")]
    #[must_use]
    pub fn ailment(&self) -> Option<String> {
        self.health_problem()
    }
}
