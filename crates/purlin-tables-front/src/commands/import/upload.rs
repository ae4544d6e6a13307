//! Sends rows in transactions. A put is safe to repeat, so requests are repeated during an outage.

use std::cell::Cell;

use purlin_api::tables::{self as api, RowOperation, TableTransaction};
use purlin_client::{Error, Outcome, Request};
use purlin_command::{
    Client, CommandResult, Failure, client::millis, output::count, signals::Signals,
    splitter::Object,
};

use crate::commands::{args::ImportArgs, json};

/// The most rows in one transaction.
const BATCH_ROWS_MAX: usize = 5_000;
/// The size of the rows in a transaction with several rows.
const BATCH_BYTES_MAX: usize = 1 << 20;

pub(super) struct Uploader<'a> {
    client: &'a Client,
    args: &'a ImportArgs,
    signals: Signals,
    batch: Vec<Object>,
    bytes: usize,
    stored: u64,
    /// The line of the last stored row.
    last_line: u64,
    /// Whether the batch may have been stored although it was not acknowledged.
    is_unknown: Cell<bool>,
}

impl<'a> Uploader<'a> {
    pub(super) fn new(client: &'a Client, args: &'a ImportArgs) -> Result<Self, Failure> {
        let (batch, bytes, stored, last_line, is_unknown) = Default::default();
        let signals = Signals::new()?;
        Ok(Self { client, args, signals, batch, bytes, stored, last_line, is_unknown })
    }

    /// Stores all rows, and returns their number. It passes the number so far to `on_progress`.
    pub(super) async fn upload(
        mut self,
        rows: &mut dyn Iterator<Item = Result<Object, Failure>>,
        on_progress: &dyn Fn(u64),
    ) -> Result<u64, Failure> {
        let uploaded = async {
            for row in rows {
                let row = row?;
                if self.batch.len() == BATCH_ROWS_MAX
                    || self.bytes + row.text.len() > BATCH_BYTES_MAX
                {
                    self.flush().await?;
                    on_progress(self.stored);
                }
                self.bytes += row.text.len();
                self.batch.push(row);
            }
            self.flush().await
        };
        uploaded.await.map(|()| self.stored).map_err(|failure| self.incomplete(failure))
    }

    async fn flush(&mut self) -> CommandResult {
        let [Object { line: first, .. }, ..] = self.batch[..] else { return Ok(()) };
        let last = self.batch.last().map_or(first, |it| it.line);
        let transaction = TableTransaction::new(self.batch.iter().map(|row| self.put(row)));
        let (request, refused) = (Request::to(api::Transact::new(), &transaction), Cell::new(None));
        let observe = |error: &Error| {
            self.is_unknown.set(self.is_unknown.get() || error.outcome() == Outcome::Unknown);
            refused.set(refused_operation(error));
        };
        let sent = tokio::select! {
            biased;
            () = self.signals.next() => {
                self.is_unknown.set(true);
                Err(Failure::not_done("the import was interrupted"))
            }
            sent = self.client.retry_observed(request, &observe) => sent,
        };
        if let Err(Failure::Refused { code, text }) = sent {
            let text = match refused.get().and_then(|at| self.batch.get(at)) {
                Some(row) => format!("line {}: {text}", row.line),
                None => format!("lines {first} to {last}: {text}"),
            };
            return Err(Failure::Refused { code, text });
        }
        sent?;
        self.stored += self.batch.len() as u64;
        (self.last_line, self.bytes) = (last, 0);
        self.is_unknown.set(false);
        self.batch.clear();
        Ok(())
    }

    fn put(&self, row: &Object) -> RowOperation {
        let options = &self.args.write;
        let mut put = RowOperation::put(&self.args.name, json::on_one_line(&row.text));
        (put.ttl_ms, put.permanent) = (options.ttl.map(millis), options.permanent);
        put.version = options.row_version;
        put
    }

    /// Adds to `failure` what was stored. After a stored row, no failure counts as "not done".
    fn incomplete(&self, failure: Failure) -> Failure {
        let stored = match self.stored {
            0 => "no row was stored".to_owned(),
            rows => {
                format!("stored the first {}, up to line {}", count(rows, "row"), self.last_line)
            }
        };
        let cause = failure.text().unwrap_or_default().to_owned();
        let rest = match (self.batch.first().zip(self.batch.last()), failure) {
            (Some((first, last)), _) if self.is_unknown.get() => {
                format!("except perhaps lines {} to {}", first.line, last.line)
            }
            _ if self.stored > 0 => String::new(),
            (_, Failure::Refused { code, .. }) => {
                return Failure::Refused { code, text: format!("{cause}; {stored}") };
            }
            (_, failure) => return failure,
        };
        let later = if self.stored > 0 { ", and no later row" } else { "" };
        let state = format!("{stored}{later} {rest}");
        Failure::Unknown(format!("{cause}; {}; the command is safe to repeat", state.trim_end()))
    }
}

fn refused_operation(error: &Error) -> Option<usize> {
    let Error::Refused(problem) = error else { return None };
    problem.field.as_ref()?.strip_prefix("operations[")?.strip_suffix(']')?.parse().ok()
}
