//! `purlin eventstore append`.

use purlin_api::eventstore::{self as api, AppendRequest, EventInput, RawJson};
use purlin_command::{CommandResult, Failure, Output, input::value_of};
use purlin_core::text;

use super::{Scope, args::AppendArgs, report};

pub(super) async fn append(
    scope: Scope<'_>,
    args: &AppendArgs,
    output: &mut Output,
) -> CommandResult {
    let mut event = EventInput::new(&args.kind, data(args)?).stream(&args.stream);
    (event.tags, event.id, event.schema) = (args.tag.clone(), args.id.clone(), args.schema_version);
    (event.causation, event.correlation) = (args.causation.clone(), args.correlation.clone());
    event.subject.clone_from(&args.subject);
    event.metadata = args.metadata.as_deref().map(|it| json("--metadata", it, "")).transpose()?;
    let request = args.expect.into_iter().fold(AppendRequest::new([event]), AppendRequest::expect);
    let appended = match scope.client.call(api::Append::new(scope.name), &request).await {
        Err(Failure::Unknown(why)) if args.id.is_some() => {
            return Err(Failure::Unknown(format!("{why}; with --id it is safe to repeat")));
        }
        result => result?,
    };
    if appended.stored == 0 {
        output.note("an event with this id was already stored, so nothing was added");
    }
    let (position, version) = (appended.last, appended.version.unwrap_or_default());
    let mut document = serde_json::json!(appended);
    (document["position"], document["stream"]) = (position.into(), args.stream.as_str().into());
    report(&document, &format!("position {position}, version {version} of {}", args.stream), output)
}

fn data(args: &AppendArgs) -> Result<Vec<u8>, Failure> {
    const ADVICE: &str = r#"; quote it for the shell, as in '{"name": "Ada"}', or use --raw"#;
    let bytes = value_of(Some(&args.data))?;
    if args.raw {
        return Ok(bytes);
    }
    text::decode(&bytes).map_err(|error| Failure::Usage(format!("DATA: {error}")))?;
    let text = String::from_utf8_lossy(&bytes);
    // Shells and editors add a final line break and a byte-order mark, which are not data.
    let text = if args.data == "-" { text.trim_start_matches('\u{feff}').trim() } else { &text };
    json("DATA", text, ADVICE).map(|_| text.into())
}

fn json(what: &str, text: &str, advice: &str) -> Result<RawJson, Failure> {
    serde_json::from_str(text)
        .map_err(|error| Failure::Usage(format!("{what} is not JSON: {error}{advice}")))
}
