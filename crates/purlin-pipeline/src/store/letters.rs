//! Dead letters. A message is encoded as a [`Content`] in postcard, and stored in chunks.
//!
//! A letter's row is written with its first chunk, and counts the chunks that follow. An interrupted
//! burial therefore leaves no chunk without a letter, and continues when it is repeated.

use std::collections::BTreeSet;

use base64::{Engine as _, engine::general_purpose::STANDARD};
use bytes::Bytes;
use purlin_core::postcard;
use purlin_core::{WallTime, text::hex};
use purlin_tables::{Row, Transaction};
use ring::digest::{Context, SHA256};
use serde::{Deserialize, Serialize};

use super::{Config, PipelineRow, Store, TRANSACTION_BYTES, erased};
use crate::{DeadLetter, Letter, Message, Notation, Origin, PipelineError, error::Result};

const CHUNK_BYTES: usize = 384 << 10;
const PREVIEW_BYTES: usize = 200;
/// An upper bound of the size of a letter's row.
const ROW_BYTES: usize = 12 << 10;

/// The payload, the key, the id and the headers.
type Content = (Bytes, Option<Bytes>, Option<String>, Vec<(String, Bytes)>);

#[derive(Clone, Row, Serialize, Deserialize)]
#[row(crate = purlin_tables, table = "purlin.pipeline-letters", unique = (pipeline, fingerprint))]
pub(crate) struct LetterRow {
    #[row(key)]
    pipeline: String,
    #[row(key)]
    pub(crate) id: u64,
    /// The same for each attempt to store this delivery, or this message if its position is stable.
    fingerprint: String,
    stored_at: WallTime,
    node: String,
    origin: Option<Origin>,
    lane: Option<String>,
    step: String,
    error: String,
    preview: String,
    /// The size of the original message.
    size: usize,
    pub(crate) is_truncated: bool,
    /// The size of the encoded content.
    bytes: usize,
    chunks_stored: usize,
}

#[derive(Row, Serialize, Deserialize)]
#[row(crate = purlin_tables, table = "purlin.pipeline-chunks")]
pub(super) struct ChunkRow {
    #[row(key)]
    pipeline: String,
    #[row(key)]
    letter: u64,
    #[row(key)]
    index: usize,
    base64: String,
}

/// One list of dead letters, through all attempts to store it.
#[derive(Clone, Copy)]
pub(crate) struct Burial<'a> {
    pub(crate) pipeline: &'a str,
    pub(crate) node: &'a str,
    /// No other list has this value.
    pub(crate) nonce: (u64, u64),
}

/// A letter without its id, and its encoded content.
struct Pending(LetterRow, Vec<u8>);

fn preview(bytes: &[u8]) -> String {
    String::from_utf8_lossy(&bytes[..bytes.len().min(PREVIEW_BYTES)]).into_owned()
}

impl Burial<'_> {
    fn encode(self, index: usize, letter: &DeadLetter, stored_at: WallTime) -> Pending {
        let (message, origin) = (&letter.message, letter.message.origin());
        let content = (message.payload(), message.key(), message.id(), message.headers());
        let content = postcard::to_vec(&content).expect("all lengths are known");
        // Without a stable position, two equal messages must become two letters.
        let place = match origin.filter(|origin| origin.is_stable) {
            Some(origin) => format!("at {} {:?}", origin.position, origin.partition),
            None => format!("in {} {} {index} ", self.nonce.0, self.nonce.1),
        };
        let mut hash = Context::new(&SHA256);
        hash.update(place.as_bytes());
        hash.update(&content);
        let row = LetterRow {
            pipeline: self.pipeline.to_owned(),
            id: 0,
            fingerprint: hex(&hash.finish().as_ref()[..16]),
            stored_at,
            node: self.node.to_owned(),
            origin: origin.cloned(),
            lane: letter.lane.as_deref().map(preview),
            step: preview(letter.step.as_bytes()),
            error: letter.error.clone(),
            preview: preview(message.payload()),
            size: letter.truncated_from.unwrap_or_else(|| message.size()),
            is_truncated: letter.truncated_from.is_some(),
            bytes: content.len(),
            chunks_stored: 0,
        };
        Pending(row, content)
    }
}

impl LetterRow {
    pub(crate) fn describe(&self, notation: Notation) -> Letter {
        let origin = self.origin.as_ref();
        Letter {
            id: self.id,
            stored_at: self.stored_at,
            node: self.node.clone(),
            partition: origin.map(|it| it.partition.to_string()),
            position: origin.filter(|it| it.is_stable).map(|it| notation.format(it.position)),
            lane: self.lane.clone(),
            step: self.step.clone(),
            error: self.error.clone(),
            size: self.size,
            preview: self.preview.clone(),
            is_whole: self.is_complete() && !self.is_truncated,
        }
    }

    fn is_complete(&self) -> bool {
        self.chunks_stored * CHUNK_BYTES >= self.bytes
    }

    fn chunk_key(&self, index: usize) -> (String, u64, usize) {
        (self.pipeline.clone(), self.id, index)
    }
}

impl Config {
    fn check_space(&self, row: &PipelineRow) -> Result<()> {
        let (what, limit, key) = match () {
            () if row.letters >= self.letters_max => ("", self.letters_max, "dead_letters_max"),
            () if row.letter_bytes >= self.letter_bytes_max => {
                (" bytes", self.letter_bytes_max, "dead_letter_bytes_max")
            }
            () => return Ok(()),
        };
        Err(PipelineError::Full(format!(
            "the dead letters have reached limit {limit}{what} (pipelines.{key}): replay or delete them"
        )))
    }
}

impl Store {
    /// Stores the letters whose fingerprint is not in `stored`, and adds their fingerprints. A letter that
    /// an operator deletes between two attempts therefore does not return.
    pub(crate) async fn bury(
        &self,
        burial: Burial<'_>,
        letters: &[DeadLetter],
        stored: &mut BTreeSet<String>,
    ) -> Result<()> {
        let (mut pending, mut letters) = (Vec::new(), letters.iter().enumerate());
        loop {
            let estimate = |it: &Pending| ROW_BYTES + it.1.len().min(CHUNK_BYTES) * 4 / 3;
            while pending.iter().map(estimate).sum::<usize>() < TRANSACTION_BYTES
                && let Some((index, letter)) = letters.next()
            {
                let letter = burial.encode(index, letter, self.clock.wall());
                pending.extend(Some(letter).filter(|it| !stored.contains(&it.0.fingerprint)));
            }
            if pending.is_empty() {
                return Ok(());
            }
            let begin = |tx| self.begin_letters(tx, burial.pipeline, &pending);
            let rows = erased(self.tables.transact(begin)).await?;
            let begun: Vec<_> = pending.drain(..rows.len()).collect();
            for (mut row, Pending(_, content)) in rows.into_iter().zip(begun) {
                while !row.is_complete() {
                    let add = |tx| self.continue_letter(tx, (burial.pipeline, row.id), &content);
                    row = erased(self.tables.transact(add)).await?;
                }
                stored.insert(row.fingerprint);
            }
        }
    }

    /// Returns the letters after the id `after`, and the last id if more may follow.
    pub(crate) async fn letters(
        &self,
        pipeline: &str,
        after: Option<u64>,
        limit: usize,
    ) -> Result<(Vec<LetterRow>, Option<u64>)> {
        let query = self.letters.query().eq("pipeline", pipeline).gt("id", &after.unwrap_or(0));
        let page = erased(query.limit(limit).page()).await?;
        let next = page.rows.last().map(|it| it.row.id).filter(|_| page.next.is_some());
        Ok((page.rows.into_iter().map(|it| it.row).collect(), next))
    }

    pub(crate) async fn letter(&self, pipeline: &str, id: u64) -> Result<(LetterRow, Message)> {
        let missing = || PipelineError::no_letter(id);
        let row = self.letters.get(&(pipeline.to_owned(), id)).await?.ok_or_else(missing)?;
        if !row.is_complete() {
            return Err(PipelineError::Conflict(format!(
                "the dead letter {id} is not completely stored, so the source still has its message"
            )));
        }
        let damaged = |why: String| {
            PipelineError::Unusable(format!("cannot decode the dead letter {id}: {why}"))
        };
        let mut content = Vec::with_capacity(row.bytes);
        for index in 0..row.chunks_stored {
            let chunk = self.chunks.get(&row.chunk_key(index)).await?.ok_or_else(missing)?;
            STANDARD
                .decode_vec(chunk.base64, &mut content)
                .map_err(|why| damaged(why.to_string()))?;
        }
        let content = postcard::from_bytes(&content).map_err(|why| damaged(why.to_string()))?;
        let message = restore(content, row.origin.clone());
        Ok((row, message))
    }

    /// Deletes those of the letters that exist, and returns their number.
    pub(crate) async fn delete_letters(
        &self,
        pipeline: &str,
        ids: &[u64],
        were_replayed: bool,
    ) -> Result<u64> {
        let delete = |tx: Transaction| async move {
            let (mut totals, mut deleted) = (self.pipeline_in(&tx, pipeline).await?, 0);
            for key in ids.iter().map(|id| (pipeline.to_owned(), *id)).collect::<Vec<_>>() {
                let Some(row) = tx.get(&self.letters, &key).await? else { continue };
                tx.delete(&self.letters, &key)?;
                for index in 0..row.chunks_stored {
                    tx.delete(&self.chunks, &row.chunk_key(index))?;
                }
                totals.letters = totals.letters.saturating_sub(1);
                totals.letter_bytes = totals.letter_bytes.saturating_sub(row.bytes as u64);
                totals.replayed += u64::from(were_replayed);
                deleted += 1;
            }
            if deleted > 0 {
                tx.put(&self.pipelines, &totals)?;
            }
            Ok(deleted)
        };
        erased(self.tables.transact(delete)).await
    }

    /// Corrects the totals of the letters. A restore replaces the totals, and keeps the letters that its backup lacks.
    pub(crate) async fn recount_letters(&self, pipeline: &str) -> Result<()> {
        let (mut count, mut bytes, mut last) = (0, 0, 0);
        loop {
            let (rows, next) = self.letters(pipeline, Some(last), 1_000).await?;
            count += rows.len() as u64;
            bytes += rows.iter().map(|it| it.bytes as u64).sum::<u64>();
            last = rows.last().map_or(last, |it| it.id);
            if next.is_none() {
                break;
            }
        }
        let correct = |tx: Transaction| async move {
            match tx.get(&self.pipelines, pipeline).await? {
                Some(row)
                    if (row.letters, row.letter_bytes) != (count, bytes)
                        || row.last_letter < last =>
                {
                    let last_letter = row.last_letter.max(last);
                    tx.put(
                        &self.pipelines,
                        &PipelineRow { letters: count, letter_bytes: bytes, last_letter, ..row },
                    )
                }
                _ => Ok(()),
            }
        };
        Ok(erased(self.tables.transact(correct)).await?)
    }

    /// Returns the rows of the first letters, as many as the limits allow, and creates those that are new.
    async fn begin_letters(
        &self,
        tx: Transaction,
        pipeline: &str,
        pending: &[Pending],
    ) -> Result<Vec<LetterRow>> {
        let (mut totals, mut rows) = (self.pipeline_in(&tx, pipeline).await?, Vec::new());
        for Pending(new, content) in pending {
            let same = self.letters.query().eq("pipeline", pipeline);
            if let Some(row) = tx.all(&same.eq("fingerprint", &new.fingerprint)).await?.pop() {
                rows.push(row);
                continue;
            }
            match self.config.check_space(&totals) {
                Err(_) if !rows.is_empty() => break,
                space => space?,
            }
            totals.last_letter += 1;
            // An abandoned restore can leave letters that are newer than the totals.
            while tx.get(&self.letters, &(pipeline.to_owned(), totals.last_letter)).await?.is_some()
            {
                totals.last_letter += 1;
            }
            totals.letters += 1;
            totals.letter_bytes += new.bytes as u64;
            rows.push(self.add_chunk(
                &tx,
                LetterRow { id: totals.last_letter, ..new.clone() },
                content,
            )?);
        }
        tx.put(&self.pipelines, &totals)?;
        Ok(rows)
    }

    async fn continue_letter(
        &self,
        tx: Transaction,
        (pipeline, id): (&str, u64),
        content: &[u8],
    ) -> Result<LetterRow> {
        match tx.get(&self.letters, &(pipeline.to_owned(), id)).await? {
            Some(row) if row.is_complete() => Ok(row),
            Some(row) => self.add_chunk(&tx, row, content),
            None => Err(PipelineError::no_letter(id)),
        }
    }

    fn add_chunk(&self, tx: &Transaction, mut row: LetterRow, content: &[u8]) -> Result<LetterRow> {
        let (pipeline, letter, index) = row.chunk_key(row.chunks_stored);
        let base64 = STANDARD.encode(content.chunks(CHUNK_BYTES).nth(index).unwrap_or_default());
        tx.put(&self.chunks, &ChunkRow { pipeline, letter, index, base64 })?;
        row.chunks_stored += 1;
        tx.put(&self.letters, &row)?;
        Ok(row)
    }
}

fn restore((payload, key, id, headers): Content, origin: Option<Origin>) -> Message {
    let mut message = Message::new(payload);
    message = key.into_iter().fold(message, Message::with_key);
    message = id.into_iter().fold(message, Message::with_id);
    message = headers.into_iter().fold(message, |it, (name, value)| it.with_header(name, value));
    origin
        .into_iter()
        .fold(message, |it, at| it.with_origin(at.partition, at.position, at.is_stable))
}
