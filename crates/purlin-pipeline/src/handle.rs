//! The handle of one pipeline, and an operator's commands. `audit` and `letters` have its other methods.

use std::{fmt, sync::Arc, time::Duration};

use crate::{
    Applied, Counts, Limits, NodeStatus, NodeTrace, Notation, Overrides, PipelineError,
    PipelineStatus, SinkInfo, Status, Trace, Unanswered,
    control::{Command, within},
    error::Result,
    pipelines::Node,
    report::lag,
    store::{PipelineRow, Store},
};

/// The size of a traced key, in bytes.
const KEY_BYTES_MAX: usize = 64 << 10;

/// One pipeline, on all nodes that run it. Cheap to clone.
///
/// Its methods work on any member. Without `raft.voters` each node has its own store, and the methods that
/// read or change the store use only that of this node.
#[derive(Clone)]
pub struct PipelineHandle {
    pub(crate) node: Arc<Node>,
    pub(crate) name: Arc<str>,
}

impl PipelineHandle {
    /// Returns the name.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Collects the status from every member. It needs no majority, and waits at most 2 s.
    ///
    /// # Errors
    /// No member that answered runs the pipeline, and the store lacks it or did not answer.
    #[purlin_macros::compiled_once]
    pub async fn status(&self) -> Result<PipelineStatus> {
        let asked = self.node.ask_all::<Status>(&self.name, Command::Status);
        let read = async {
            let (store, row) = self.stored().await?;
            Ok((store.ledgers(&self.name).await?, row))
        };
        let (asked, stored) = tokio::join!(asked, within(read));
        let (ledgers, row, store_error) = match (stored, asked.answers.first()) {
            (Ok((ledgers, row)), _) => (ledgers, row, None),
            (Err(error), None) => return Err(error),
            (Err(error), Some((_, status))) => {
                let (source, sinks) = (status.source.clone(), SinkInfo::all_of(status));
                let is_new = matches!(error, PipelineError::NotFound(_));
                let row = PipelineRow { source, sinks, ..PipelineRow::default() };
                (Vec::new(), row, (!is_new).then(|| error.to_string()))
            }
        };
        let nodes = asked.answers.into_iter();
        let nodes = Vec::from_iter(
            nodes.map(|(node, status)| NodeStatus { node: node.to_string(), status }),
        );
        let mut counts = Counts::default();
        ledgers.iter().for_each(|(_, ledger)| counts += ledger.counts);
        Ok(PipelineStatus {
            name: self.name().to_owned(),
            source: row.source,
            notation: row.notation,
            sinks: row.sinks,
            lag: lag(&nodes, &ledgers, row.notation),
            counts: store_error.is_none().then_some(counts),
            nodes,
            unanswered: asked.unanswered,
            overrides: row.overrides,
            is_paused: row.is_paused,
            dead_letters: store_error.is_none().then_some(row.letters),
            store_error,
        })
    }

    /// Collects the recent deliveries whose lane, key or id is `key`. Nodes keep them in memory only.
    ///
    /// # Errors
    /// The pipeline runs on no member that answered, or `key` exceeds 64 KiB.
    #[purlin_macros::compiled_once]
    pub async fn trace(&self, key: &[u8]) -> Result<Trace> {
        if key.len() > KEY_BYTES_MAX {
            let text = format!("a key of {} bytes exceeds limit {KEY_BYTES_MAX}", key.len());
            return Err(PipelineError::Invalid(text));
        }
        let asked = self.node.ask_all(&self.name, Command::Trace(key.to_vec())).await;
        if asked.answers.is_empty() {
            self.stored().await?;
            return Err(self.runs_nowhere(&asked.unanswered));
        }
        let nodes = asked.answers.into_iter();
        let nodes = nodes.map(|(node, entries)| NodeTrace { node: node.to_string(), entries });
        Ok(Trace { nodes: nodes.collect(), unanswered: asked.unanswered })
    }

    /// Starts no further message on any node, also after a restart, until [`PipelineHandle::resume`].
    ///
    /// # Errors
    /// The pipeline does not exist, or the store did not answer.
    pub async fn pause(&self) -> Result<Applied> {
        self.change(Command::Reload, &|row| row.is_paused = true).await
    }

    /// Ends a pause, and gives the halted messages their tries again.
    ///
    /// # Errors
    /// As [`PipelineHandle::pause`].
    pub async fn resume(&self) -> Result<Applied> {
        self.change(Command::Resume, &|row| row.is_paused = false).await
    }

    /// Replaces the limits that `overrides` sets, on all nodes and also after a restart.
    ///
    /// # Errors
    /// A value is out of range, or as [`PipelineHandle::pause`].
    pub async fn set_limits(&self, overrides: Overrides) -> Result<Applied> {
        overrides.apply(Limits::default()).check().map_err(PipelineError::Invalid)?;
        self.change(Command::Reload, &|row| row.overrides = overrides.or(row.overrides)).await
    }

    /// Returns to the limits of the code. A pause continues.
    ///
    /// # Errors
    /// As [`PipelineHandle::pause`].
    pub async fn reset_limits(&self) -> Result<Applied> {
        self.change(Command::Reload, &|row| row.overrides = Overrides::default()).await
    }

    /// Makes dead letters of the halted messages: of all, or of those in `partition` and at `position`.
    ///
    /// # Errors
    /// `position` is invalid, or as [`PipelineHandle::pause`].
    #[purlin_macros::compiled_once]
    pub async fn skip(&self, partition: Option<&str>, position: Option<&str>) -> Result<Applied> {
        let notation = self.stored().await?.1.notation;
        let position = position.map(|text| parse_position(notation, text)).transpose()?;
        Ok(self.send(Command::Skip(partition.map(str::to_owned), position)).await)
    }

    /// Makes a log continue at `position`, now or when the pipeline next runs. Earlier messages are
    /// delivered again. Positions that this skips become a hole.
    ///
    /// # Errors
    /// The partition does not exist or is not a log, `position` is invalid or after the end of the source,
    /// or the store did not answer.
    #[purlin_macros::compiled_once]
    pub async fn rewind(&self, partition: &str, position: &str) -> Result<Applied> {
        let (store, row) = self.stored().await?;
        store.rewind(&self.name, partition, parse_position(row.notation, position)?).await?;
        Ok(self.send(Command::Restart(partition.to_owned())).await)
    }

    /// Drains the pipeline on this node, if it runs here. Messages that are not settled after `grace`
    /// return to the source. Other nodes continue.
    ///
    /// # Cancel safety
    /// Dropping the future does not stop the drain.
    #[purlin_macros::compiled_once]
    pub async fn stop(&self, grace: Duration) {
        if let Some(run) = self.node.run(&self.name) {
            run.stop(grace).await;
        }
    }

    /// Deletes the ledger and the limits. If the pipeline starts again, a source without a broker is read
    /// from its start.
    ///
    /// # Errors
    /// The pipeline runs or has dead letters, or a member or the store did not answer. It is safe to repeat.
    #[purlin_macros::compiled_once]
    pub async fn remove(&self) -> Result<()> {
        let ((store, row), name) = (self.stored().await?, self.name());
        let asked = self.node.ask_all::<Option<usize>>(name, Command::Held).await;
        match (asked.answers.first(), asked.unanswered.first(), row.letters) {
            (Some((node, _)), ..) => Err(PipelineError::Conflict(format!(
                "the pipeline {name} runs on {node}: stop it on all nodes first"
            ))),
            (_, Some(Unanswered { node, error }), _) => Err(PipelineError::Unavailable(format!(
                "cannot check whether {node} runs the pipeline {name} ({error}): start or forget \
                 that member"
            ))),
            (.., 0) => store.remove(name).await,
            (.., letters) => Err(PipelineError::Conflict(format!(
                "the pipeline {name} has dead letters ({letters}): replay or delete them first"
            ))),
        }
    }

    /// Reads the pipeline's row. It creates no store.
    #[purlin_macros::compiled_once]
    pub(crate) async fn stored(&self) -> Result<(&Store, PipelineRow)> {
        let missing = || PipelineError::no_pipeline(&self.name);
        let store = self.node.storage.find().await?.ok_or_else(missing)?;
        Ok((store, store.pipeline(&self.name).await?.ok_or_else(missing)?))
    }

    pub(crate) fn runs_nowhere(&self, unanswered: &[Unanswered]) -> PipelineError {
        let name = self.name();
        match unanswered.first() {
            Some(Unanswered { node, error }) => PipelineError::Unavailable(format!(
                "the pipeline {name:.100} runs on no member that answered ({node}: {error})"
            )),
            None => PipelineError::Conflict(format!(
                "the pipeline {name:.100} does not run: start it first"
            )),
        }
    }

    async fn change(
        &self,
        then: Command,
        change: &(dyn Fn(&mut PipelineRow) + Sync),
    ) -> Result<Applied> {
        self.stored().await?.0.change(&self.name, change).await?;
        Ok(self.send(then).await)
    }

    async fn send(&self, command: Command) -> Applied {
        let asked = self.node.ask_all::<u64>(&self.name, command).await;
        Applied {
            nodes: asked.answers.iter().map(|(node, _)| node.to_string()).collect(),
            messages: asked.answers.iter().map(|(_, messages)| messages).sum(),
            unanswered: asked.unanswered,
        }
    }
}

fn parse_position(notation: Notation, text: &str) -> Result<u64> {
    notation.parse(text).ok_or_else(|| {
        let example = notation.format(0);
        PipelineError::Invalid(format!("invalid position {text:.100?}: write it like {example}"))
    })
}

impl fmt::Debug for PipelineHandle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "pipeline {}", self.name)
    }
}
