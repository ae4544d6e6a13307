//! The commands that write, read and watch rows.

use purlin_api::tables::{self as api, RawJson, RowChange, RowPage};
use purlin_client::Request;
use purlin_command::{
    Client, CommandResult, Failure, Output, Tone,
    client::millis,
    input::value_of,
    output::report,
    watching::{ResumableStream, ResumeScope, StreamItem},
};
use purlin_core::text;

use super::{
    args::{DeleteArgs, GetArgs, PutArgs, QueryArgs, WatchArgs},
    json::{self, Fields},
    tables::report_removal,
};

/// The most rows in one request. A node also ends a page at 512 KiB.
const PAGE_ROWS: u32 = 2_000;

pub(super) async fn put(client: &Client, args: &PutArgs, output: &mut Output) -> CommandResult {
    let invalid = |why: String| Failure::Usage(format!("the row is not a JSON object: {why}"));
    let row = text::decode(&value_of(Some(&args.row))?).map_err(|it| invalid(it.to_string()))?;
    Fields::parse(&row).map_err(|error| invalid(error.to_string()))?;
    let put = api::Put::new(&args.name).if_revision(args.if_revision);
    let put = put.if_absent(args.if_absent.then_some(true)).version(args.write.row_version);
    let put =
        put.ttl_ms(args.write.ttl.map(millis)).permanent(args.write.permanent.then_some(true));
    let written = client.call(put, &RawJson::from(json::on_one_line(row.trim()))).await?;
    report(&written, &format!("revision {}", written.revision), output)
}

pub(super) async fn get(client: &Client, args: &GetArgs, output: &mut Output) -> CommandResult {
    let found =
        client.call(api::Get::new(&args.name).key(&args.key).read(&args.read.mode), ()).await?;
    if args.metadata { output.json(&found) } else { output.json_text(&found.row) }
}

pub(super) async fn delete(
    client: &Client,
    args: &DeleteArgs,
    output: &mut Output,
) -> CommandResult {
    let delete = api::Delete::new(&args.name).key(&args.key).if_revision(args.if_revision);
    let removed = client.call(delete, ()).await?.removed;
    report_removal(&format!("row {} of {}", args.key.join(" "), args.name), removed, output)
}

/// Reads the pages of a query, one at a time.
pub(super) struct Pages<'a> {
    client: &'a Client,
    query: api::Query,
    after: Option<String>,
    left: u64,
}

impl<'a> Pages<'a> {
    pub(super) fn new(client: &'a Client, query: api::Query, limit: Option<u64>) -> Self {
        Self { client, query, after: None, left: limit.unwrap_or(u64::MAX) }
    }

    pub(super) async fn next(&mut self) -> Result<Option<RowPage>, Failure> {
        if self.left == 0 {
            return Ok(None);
        }
        let limit = u32::try_from(self.left).unwrap_or(u32::MAX).min(PAGE_ROWS);
        let request = Request::to(self.query.clone().limit(limit).after(&self.after), ());
        let page: RowPage = match self.after {
            None => self.client.json(request).await?,
            Some(_) => self.client.retry_json(request).await?,
        };
        self.after.clone_from(&page.next);
        self.left = match self.after {
            Some(_) => self.left.saturating_sub(page.rows.len() as u64),
            None => 0,
        };
        Ok(Some(page))
    }
}

pub(super) async fn query(client: &Client, args: &QueryArgs, output: &mut Output) -> CommandResult {
    let query = api::Query::new(&args.name).r#where(&args.conditions).by(&args.by);
    let query = query.backward(args.backward).scan(args.scan).read(&args.read.mode);
    let (mut pages, mut is_empty) = (Pages::new(client, query, args.limit), true);
    while let Some(page) = pages.next().await.map_err(|it| with_scan_hint(it, &args.name))? {
        for row in page.rows {
            let start = if is_empty { r#"{"rows":["# } else { "," };
            match (output.is_json(), output.is_terminal()) {
                (false, _) => output.json_text(&row),
                (true, true) => output.json_text(&format!("{start}{}", row.as_str())),
                (true, false) => output.value(format!("{start}{}", row.as_str()).as_bytes()),
            }?;
            is_empty = false;
        }
    }
    if output.is_json() {
        return output.json_text(if is_empty { r#"{"rows":[]}"# } else { "]}" });
    }
    if is_empty {
        output.note("no row matches");
    }
    Ok(())
}

fn with_scan_hint(failure: Failure, table: &str) -> Failure {
    match failure {
        Failure::Refused { code, text } if code == "needs_scan" => {
            let text =
                format!("{text}; pass --scan, or run `purlin table index add {table} FIELD`");
            Failure::Refused { code, text }
        }
        failure => failure,
    }
}

pub(super) async fn watch(client: &Client, args: &WatchArgs, output: &mut Output) -> CommandResult {
    // A fixed revision also holds if the connection breaks before the first change.
    let after = match args.after {
        Some(after) => after,
        None => client.call(api::Info::new(&args.name), ()).await?.revision,
    };
    let (name, mut left) = (&args.name, args.count.unwrap_or(u64::MAX));
    let endpoint = api::Watch::new(name).after(after);
    let mut stream = ResumableStream::new(client, endpoint, ResumeScope::AnyNode);
    while left > 0 {
        let events = match stream.next(output).await? {
            StreamItem::Events(events) => events,
            StreamItem::Connected => {
                output.note(&format!("watching {name} after revision {after} on {}", stream.url()));
                continue;
            }
            StreamItem::Restarted | StreamItem::Disconnected => continue,
        };
        for event in events {
            match event.kind.as_str() {
                "change" if left > 0 => {
                    print_change(&event.data, output)?;
                    left -= 1;
                }
                "gap" if left > 0 => {
                    let text = format!(
                        "the next changes of {name} are not stored, or the table was removed: read the rows again, and start a new watch"
                    );
                    return Err(Failure::Refused { code: "gap".to_owned(), text });
                }
                _ => {}
            }
        }
    }
    Ok(())
}

fn print_change(data: &str, output: &mut Output) -> CommandResult {
    if output.is_json() {
        return output.json_text(data);
    }
    let RowChange { revision, kind, key, row, .. } = serde_json::from_str(data)
        .map_err(|error| Failure::NotDone(format!("invalid change event: {error}")))?;
    let subject = if kind == "put" { row } else { key };
    let kind = output.styled_cell(Tone::Strong, &kind, 7);
    output.line(&format!("{revision}  {kind}  {}", output.sanitize(&subject)))
}
