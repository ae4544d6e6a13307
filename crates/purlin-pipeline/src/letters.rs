//! Listing, replaying and deleting the dead letters of a pipeline.

use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use purlin_core::{Outcome, WallTime};
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use crate::{
    MESSAGE_BYTES_MAX, Message, PipelineError, PipelineHandle, State, Status, control::Command,
    error::Result, run::Run,
};

/// The most letters in one page, one replay and one deletion.
pub(crate) const PAGE_MAX: usize = 100;
/// The time after which the outcome of a replayed message is unknown.
pub(crate) const REPLAY_WITHIN: Duration = Duration::from_secs(20);

/// A stored dead letter, without its content.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Letter {
    /// Its number in the pipeline. A later letter has a greater one.
    pub id: u64,
    /// When it was stored.
    pub stored_at: WallTime,
    /// The node that stored it.
    pub node: String,
    /// The partition from which it was read.
    pub partition: Option<String>,
    /// Its position, in the notation of the partition, unless that is unnumbered.
    pub position: Option<String>,
    /// The start of its lane's key, with invalid UTF-8 replaced.
    pub lane: Option<String>,
    /// The step or sink that failed.
    pub step: String,
    /// The last failure.
    pub error: String,
    /// The size of the original message, in bytes.
    pub size: usize,
    /// The start of the payload, with invalid UTF-8 replaced.
    pub preview: String,
    /// Whether the whole message is stored. Only then can it be replayed.
    pub is_whole: bool,
}

/// A dead letter with the bytes that were read.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct LetterContent {
    /// The letter.
    pub letter: Letter,
    /// The payload.
    pub payload: Bytes,
    /// The key.
    pub key: Option<Bytes>,
    /// The producer's id.
    pub message_id: Option<String>,
    /// The headers, in order.
    pub headers: Vec<(String, Bytes)>,
}

/// One part of the dead letters, oldest first.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct LetterPage {
    /// The letters.
    pub letters: Vec<Letter>,
    /// The value of `after` for the next page, unless this is the last.
    pub next: Option<u64>,
    /// The number of letters in all pages.
    pub total: u64,
}

/// The outcomes of replaying several dead letters.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Replayed {
    /// The letters that were settled and deleted.
    pub done: u64,
    /// The letters that have failed, and remain.
    pub not_done: u64,
    /// The letters whose outcome is unknown.
    pub unknown: u64,
    /// The first error.
    pub error: Option<String>,
    /// The value of `after` for [`PipelineHandle::replay_page`], if later letters were not tried.
    pub next: Option<u64>,
}

impl PipelineHandle {
    /// Lists at most `limit` dead letters whose id is greater than `after`. A page has at most 100.
    ///
    /// # Errors
    /// `limit` is 0, the pipeline does not exist, or the store did not answer.
    #[purlin_macros::compiled_once]
    pub async fn dead_letters(&self, after: Option<u64>, limit: usize) -> Result<LetterPage> {
        let (store, row) = self.stored().await?;
        let (rows, next) = store.letters(self.name(), after, limit.min(PAGE_MAX)).await?;
        let letters = rows.iter().map(|it| it.describe(row.notation)).collect();
        Ok(LetterPage { letters, next, total: row.letters })
    }

    /// Reads one dead letter with its content.
    ///
    /// # Errors
    /// The letter does not exist or is still being stored, or the store did not answer.
    #[purlin_macros::compiled_once]
    pub async fn dead_letter(&self, id: u64) -> Result<LetterContent> {
        let (store, pipeline) = self.stored().await?;
        let (row, message) = store.letter(self.name(), id).await?;
        Ok(LetterContent {
            letter: row.describe(pipeline.notation),
            payload: message.payload().clone(),
            key: message.key().cloned(),
            message_id: message.id().map(str::to_owned),
            headers: message.headers().to_vec(),
        })
    }

    /// Passes a dead letter through all steps and routes, on a node that runs the pipeline.
    ///
    /// # Errors
    /// - [`PipelineError::ReplayFailed`]: a step or a sink has failed again.
    /// - [`PipelineError::Conflict`]: the pipeline is paused, halted or runs nowhere.
    /// - [`PipelineError::Unknown`]: there was no result within 20 s, or the node was lost.
    ///
    /// # Guarantees
    /// The letter is deleted only after the message is done or filtered. The audit counts it as dead
    /// and as replayed.
    ///
    /// # Cancel safety
    /// If the future is dropped, the outcome is unknown.
    #[purlin_macros::compiled_once]
    pub async fn replay(&self, id: u64) -> Result<()> {
        let result = self.replay_letters(vec![id]).await?.pop();
        result.unwrap_or_else(|| Err(PipelineError::unknown("the member's reply is empty")))
    }

    /// Replays the next 100 letters whose id is greater than `after`, or fewer if they exceed 16 MiB. The
    /// letters of one lane keep their order.
    ///
    /// # Errors
    /// As [`PipelineHandle::replay`], for failures that concern all letters.
    #[purlin_macros::compiled_once]
    pub async fn replay_page(&self, after: Option<u64>) -> Result<Replayed> {
        let LetterPage { letters, next, .. } = self.dead_letters(after, PAGE_MAX).await?;
        let (mut ids, mut bytes) = (Vec::new(), 0);
        for letter in &letters {
            if bytes < MESSAGE_BYTES_MAX {
                bytes += letter.size;
                ids.push(letter.id);
            }
        }
        let next = if ids.len() < letters.len() { ids.last().copied() } else { next };
        let mut replayed = Replayed { next, ..Replayed::default() };
        if ids.is_empty() {
            return Ok(replayed);
        }
        for result in self.replay_letters(ids).await? {
            match result.as_ref().map_err(PipelineError::outcome) {
                Ok(()) => replayed.done += 1,
                Err(Outcome::Unknown) => replayed.unknown += 1,
                Err(_) => replayed.not_done += 1,
            }
            replayed.error = replayed.error.or_else(|| Some(result.err()?.to_string()));
        }
        Ok(replayed)
    }

    /// Replays the letters that are stored now, page by page. It ends early after a page with an unknown
    /// outcome, because a sink may be down.
    ///
    /// # Errors
    /// As [`PipelineHandle::replay_page`]. The letters of earlier pages stay replayed.
    #[purlin_macros::compiled_once]
    pub async fn replay_all(&self) -> Result<Replayed> {
        let (last, mut all) = (self.stored().await?.1.last_letter, Replayed::default());
        loop {
            let page = self.replay_page(all.next).await?;
            all = Replayed {
                done: all.done + page.done,
                not_done: all.not_done + page.not_done,
                unknown: page.unknown,
                error: all.error.or(page.error),
                next: page.next,
            };
            if all.unknown > 0 || all.next.is_none_or(|next| next >= last) {
                return Ok(all);
            }
        }
    }

    /// Deletes a dead letter. Its message is then lost.
    ///
    /// # Errors
    /// The letter does not exist, or the store did not answer.
    #[purlin_macros::compiled_once]
    pub async fn delete_dead_letter(&self, id: u64) -> Result<()> {
        match self.stored().await?.0.delete_letters(self.name(), &[id], false).await? {
            0 => Err(PipelineError::no_letter(id)),
            _ => Ok(()),
        }
    }

    /// Deletes the dead letters that are stored now, and returns their number. Their messages are then lost.
    ///
    /// # Errors
    /// The store did not answer. Some letters may be deleted.
    #[purlin_macros::compiled_once]
    pub async fn delete_dead_letters(&self) -> Result<u64> {
        let ((store, row), mut deleted) = (self.stored().await?, 0);
        loop {
            let (rows, _) = store.letters(self.name(), None, PAGE_MAX).await?;
            let ids =
                Vec::from_iter(rows.iter().map(|it| it.id).filter(|id| *id <= row.last_letter));
            if ids.is_empty() {
                return Ok(deleted);
            }
            deleted += store.delete_letters(self.name(), &ids, false).await?;
        }
    }

    async fn replay_letters(&self, ids: Vec<u64>) -> Result<Vec<Result<()>>> {
        let (name, me) = (self.name(), &self.node.id.name);
        let statuses = self.node.ask_all::<Status>(name, Command::Status).await;
        // Without a shared store, another node has other letters under the same ids.
        let nodes =
            statuses.answers.iter().filter(|it| self.node.storage.is_shared() || it.0 == *me);
        let rank = |status: &Status| (obstacle(status).is_some(), status.state == State::Blocked);
        match nodes.min_by_key(|(node, status)| (rank(status), node != me)) {
            Some((node, _)) => self.node.ask(node, name, Command::Replay(ids)).await?,
            None => None,
        }
        .ok_or_else(|| self.runs_nowhere(&statuses.unanswered))
    }
}

/// Says why no replayed message would start.
fn obstacle(status: &Status) -> Option<&'static str> {
    match status.state {
        State::Paused => Some("the pipeline is paused: resume it first"),
        State::Halted => Some("the pipeline is halted: skip the message or resume it first"),
        State::Draining => Some("the pipeline is stopping"),
        _ => None,
    }
}

impl Run {
    /// Replays letters on this node, and deletes those that succeed.
    #[purlin_macros::compiled_once]
    pub(crate) async fn replay(&self, ids: &[u64]) -> Result<Vec<Result<()>>> {
        if let Some(why) = self.runner.status().await.as_ref().and_then(obstacle) {
            return Err(PipelineError::Conflict(why.to_owned()));
        }
        let (name, store) = (&*self.store.name, self.store.registered().await?);
        let mut messages = Vec::new();
        for id in ids.iter().take(PAGE_MAX) {
            messages.push(match store.letter(name, *id).await {
                Ok((row, _)) if row.is_truncated => Err(PipelineError::Conflict(format!(
                    "the dead letter {id} has only the start of its message: delete it"
                ))),
                found => found.map(|(_, message)| message),
            });
        }
        let each = messages.into_iter().zip(ids).map(|(message, id)| self.replay_one(*id, message));
        let mut results = join_all(each.collect::<Vec<_>>()).await;
        let done =
            Vec::from_iter(ids.iter().zip(&results).filter(|it| it.1.is_ok()).map(|it| *it.0));
        if let Err(why) = store.delete_letters(name, &done, true).await {
            let text = format!("the message was replayed, but its dead letter may remain: {why}");
            for result in results.iter_mut().filter(|result| result.is_ok()) {
                *result = Err(PipelineError::Unknown(text.clone()));
            }
        }
        Ok(results)
    }

    async fn replay_one(&self, id: u64, message: Result<Message>) -> Result<()> {
        let unknown = |why| PipelineError::unknown(format!("the dead letter {id} remains: {why}"));
        match timeout(REPLAY_WITHIN, self.runner.replay(message?)).await {
            Ok(Some(Ok(()))) => Ok(()),
            Ok(Some(Err(why))) => Err(PipelineError::ReplayFailed(format!(
                "the dead letter {id} failed again: {why}"
            ))),
            Ok(None) => Err(unknown("the pipeline has stopped".to_owned())),
            Err(_) => Err(unknown(format!("no result within {REPLAY_WITHIN:?}"))),
        }
    }
}
