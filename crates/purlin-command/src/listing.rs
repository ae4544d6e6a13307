//! Paginated listings.

use purlin_client::Request;
use purlin_endpoint::{
    Endpoint,
    content::{Empty, Json},
};
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::{
    client::Client,
    exit::{CommandResult, Failure},
    fields::unify,
    output::{Output, Tone, table},
};

/// One line of a table.
pub type Row = Vec<(Tone, String)>;

/// One page of a listing, formatted for a table.
#[derive(Debug)]
pub struct Page {
    next: Option<String>,
    rows: Vec<Row>,
    is_cut_short: bool,
}

impl Page {
    /// Creates a page. `next` is the cursor of the next page, or `None` on the last page.
    pub fn new(next: Option<&str>, rows: Vec<Row>) -> Self {
        Self { next: next.map(str::to_owned), rows, is_cut_short: false }
    }

    /// Sets whether the listing was truncated and has no cursor for the rest.
    #[must_use]
    pub fn cut_short(self, is_cut_short: bool) -> Self {
        Self { is_cut_short, ..self }
    }
}

/// Prints all pages of `endpoint` as one table with the header `head`, or as one JSON document.
pub async fn list<R: DeserializeOwned>(
    client: &Client,
    endpoint: impl Endpoint<Body = Empty, Response = Json<R>>,
    head: &[&str],
    page: fn(&R) -> Page,
    output: &mut Output,
) -> CommandResult {
    let parse = |json: &Value| Ok(page(&R::deserialize(json)?));
    print_pages(client, Request::to(endpoint, ()), head, output, &parse).await
}

/// The body of [`list`], compiled once for all page types.
async fn print_pages(
    client: &Client,
    first: Request,
    head: &[&str],
    output: &mut Output,
    parse: &dyn Fn(&Value) -> serde_json::Result<Page>,
) -> CommandResult {
    let (mut request, mut rows) = (first.clone(), Vec::new());
    let mut document = None;
    loop {
        let response: Value = client.json(request).await?;
        let page = parse(&response)
            .map_err(|error| Failure::NotDone(format!("invalid page in the response: {error}")))?;
        if output.is_json() {
            match &mut document {
                None => document = Some(response),
                Some(document) => append(document, response),
            }
        } else {
            rows.extend(page.rows);
        }
        if let Some(next) = &page.next {
            request = first.clone().query("after", next);
            continue;
        }
        if page.is_cut_short {
            output.note("the list is truncated");
        }
        return match &mut document {
            Some(document) => {
                unify(document);
                output.json(document)
            }
            None => table(head, &rows, output),
        };
    }
}

/// Adds the rows of `page` to those of `document`.
///
/// `next` and `truncated` come from the last page. Other fields keep the first page's values, so a
/// watch that starts at the document's `revision` misses no change.
fn append(document: &mut Value, page: Value) {
    let (Value::Object(document), Value::Object(page)) = (document, page) else { return };
    for (name, field) in page {
        match (document.get_mut(&name), field) {
            (Some(Value::Array(rows)), Value::Array(more)) => rows.extend(more),
            (Some(before), field) if matches!(&*name, "next" | "truncated") => *before = field,
            (Some(_), _) => {}
            (None, field) => drop(document.insert(name, field)),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::append;

    #[test]
    fn pages_merge_into_one_document_at_the_first_revision() {
        let mut document = json!({ "entries": [1, 2], "next": "2", "revision": 7 });
        append(&mut document, json!({ "entries": [3], "next": "3", "revision": 8 }));
        append(&mut document, json!({ "entries": [], "odd": [4], "next": null, "revision": 9 }));
        assert_eq!(
            document,
            json!({ "entries": [1, 2, 3], "odd": [4], "next": null, "revision": 7 })
        );
    }
}
