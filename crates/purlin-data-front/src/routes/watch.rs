//! Streams the changes to a replica set, each with its origin, in the order in which they became
//! visible on this node.

use axum::response::Response;
use purlin_api::{
    state::WatchReport,
    streams::{End, LagReport},
};
use purlin_handler::{
    Context, Problem,
    sse::{Frames, Next, Source},
};
use purlin_replica::{Change, Origin, ReplicaSet};
use serde::Serialize;
use tokio::sync::broadcast::{
    Receiver,
    error::{RecvError, TryRecvError},
};

/// Streams future changes to `set` under `prefix`, converting each with `report`.
pub(super) fn watch<T: Serialize + 'static>(
    context: Context,
    set: &ReplicaSet,
    prefix: String,
    report: fn(&Context, &Change) -> T,
) -> Result<Response, Problem> {
    let mut stream = context.open_stream()?;
    let changes = set.watch();
    stream.frames.json("ready", None, &WatchReport { prefix: prefix.clone() });
    let source = ChangeSource { context, prefix, changes, report };
    Ok(stream.respond(source))
}

/// Returns a change's `cause` value and, for a remote change, the node that sent it.
pub(super) fn cause(change: &Change) -> (String, Option<String>) {
    let (word, told_by) = match &change.origin {
        Origin::Here => ("here", None),
        Origin::Told(node) => ("told", Some(node.name.to_string())),
        Origin::Expired => ("expired", None),
        Origin::Dropped => ("dropped", None),
    };
    (word.to_owned(), told_by)
}

struct ChangeSource<T> {
    context: Context,
    prefix: String,
    changes: Receiver<Change>,
    report: fn(&Context, &Change) -> T,
}

impl<T: Serialize> ChangeSource<T> {
    fn write(&self, frames: &mut Frames, change: &Change) {
        if change.key.starts_with(self.prefix.as_bytes()) {
            frames.json("change", None, &(self.report)(&self.context, change));
        }
    }
}

impl<T: Serialize + 'static> Source for ChangeSource<T> {
    async fn fill(&mut self, frames: &mut Frames) -> Next {
        while frames.is_empty() {
            match self.changes.recv().await {
                Ok(change) => self.write(frames, &change),
                Err(RecvError::Lagged(missed)) => frames.json("lag", None, &LagReport { missed }),
                Err(RecvError::Closed) => return Next::Ended(End::finished()),
            }
        }
        // Batch queued changes, up to one chunk.
        while !frames.is_full() {
            match self.changes.try_recv() {
                Ok(change) => self.write(frames, &change),
                Err(TryRecvError::Lagged(missed)) => {
                    frames.json("lag", None, &LagReport { missed });
                }
                Err(TryRecvError::Empty | TryRecvError::Closed) => break,
            }
        }
        Next::More
    }
}
