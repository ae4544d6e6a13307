//! Streams the changes of a table as Server-Sent Events.

use axum::{http::HeaderMap, response::Response};
use futures_util::FutureExt as _;
use purlin_api::{
    streams::{End, ReadyReport},
    tables::RowChange,
};
use purlin_handler::{
    Problem, build,
    resume::last_event_id,
    sse::{Frames, Next, Source},
};
use purlin_tables::{Change, ChangeKind, Json, Table, TableError, Watch};

use super::{TableRequest, problem::problem};

pub(super) async fn watch(request: TableRequest, headers: HeaderMap) -> Result<Response, Problem> {
    let resumed = last_event_id(&headers, "a revision", |id| id.parse().ok())?;
    let after = resumed.or(request.number("after")?);
    let mut stream = request.context.open_group_stream()?;
    let table = request.table().await?;
    let revision = match after {
        Some(revision) => revision,
        None => current(&table).await.map_err(problem)?,
    };
    stream.frames.json("ready", Some(&revision.to_string()), &ReadyReport { revision });
    let source = ChangeSource { watch: table.watch(revision), table: table.clone() };
    Ok(stream.respond(request.context.while_readable(source, move || {
        let table = table.clone();
        async move { current(&table).await.is_ok() }
    })))
}

/// Returns the revision of the table's group. The table's own may be older than the oldest stored change.
async fn current(table: &Table<Json>) -> Result<u64, TableError> {
    Ok(Box::pin(table.query().limit(1).page()).await?.revision)
}

struct ChangeSource {
    table: Table<Json>,
    watch: Watch<Json>,
}

impl Source for ChangeSource {
    async fn fill(&mut self, frames: &mut Frames) -> Next {
        match self.forward(frames).await {
            Ok(()) => Next::More,
            Err(error) => Next::Ended(End::new("closed", error.to_string())),
        }
    }
}

impl ChangeSource {
    async fn forward(&mut self, frames: &mut Frames) -> Result<(), TableError> {
        match self.watch.next().await {
            Err(TableError::Gap(_)) => {
                let revision = current(&self.table).await?;
                self.watch = self.table.watch(revision);
                frames.gap("compacted", None);
                // Its id keeps a client that reconnects from receiving the same gap again.
                frames.json("ready", Some(&revision.to_string()), &ReadyReport { revision });
            }
            change => send(frames, &change?),
        }
        // The next call receives a lasting error again.
        while !frames.is_full()
            && let Some(Ok(change)) = self.watch.next().now_or_never()
        {
            send(frames, &change);
        }
        Ok(())
    }
}

fn send(frames: &mut Frames, change: &Change<Json>) {
    let kind = match change.kind {
        ChangeKind::Put => "put",
        ChangeKind::Expired => "expired",
        _ => "deleted",
    };
    let body = build!(RowChange {
        revision: change.revision,
        kind: kind.to_owned(),
        key: change.key.as_str().into(),
        row: change.row.as_ref().map_or("null", Json::as_str).into(),
    });
    frames.json("change", Some(&change.revision.to_string()), &body);
}
