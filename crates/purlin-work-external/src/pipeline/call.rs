//! A step that passes a message to a command or a server, and takes the answer.

use std::{collections::BTreeMap, path::Path, sync::Arc};

use bytes::Bytes;
use http::{HeaderValue, StatusCode, header};
use parking_lot::Mutex;
use purlin_pipeline::{Failure, HttpSink, MESSAGE_BYTES_MAX, Message};
use serde_json::value::RawValue;
use tokio::sync::Notify;

use super::field::json_of;
use crate::{
    action::{self, Effect, Runners},
    command::{Command, EXIT_REFUSED},
    json,
    request::{Request, names_json},
    table::{Parsed, Table},
    template::percent_encoded,
};

pub(super) const KEYS: &[&str] = &["output", "into", "as"];
pub(super) const COMMAND_KEYS: &[&str] = &["raw"];
/// The placeholders. The first is the default body of a request.
const SCOPE: [&str; 4] = ["payload", "key", "id", "headers"];
/// The exit status that asks for another try without a limit: `EX_TEMPFAIL` of sysexits.h.
const EXIT_UNAVAILABLE: i32 = 75;

#[derive(Debug)]
pub(super) struct Call {
    effect: Effect,
    output: Output,
    /// Whether the answer is JSON or text. By default a response states that, and a command's is text.
    is_json: Option<bool>,
    /// Whether a command's input and output keep their bytes even if they are text.
    is_raw: bool,
    pipeline: String,
    step: String,
}

/// What the answer does to the payload.
#[derive(Debug, PartialEq, Eq)]
enum Output {
    Replace,
    Ignore,
    Into(String),
}

/// The standard output of a command.
#[derive(Default)]
struct Captured {
    bytes: Mutex<Vec<u8>>,
    overflow: Notify,
}

impl Call {
    pub(super) fn parse(
        table: &Table<'_>,
        [pipeline, step]: [&str; 2],
        dir: &Path,
    ) -> Parsed<Self> {
        let scope = SCOPE.map(String::from);
        let effect = match table.get("command") {
            Some(_) => Effect::Command(Box::new(Command::parse(table, &scope, dir)?)),
            None => Effect::Request(Box::new(Request::parse(table, &scope)?)),
        };
        let output = match (table.text("output")?, table.text("into")?) {
            (None | Some("replace"), None) => Output::Replace,
            (Some("ignore"), None) => Output::Ignore,
            (None, Some(field)) if !field.is_empty() && !field.contains('.') => {
                Output::Into(field.into())
            }
            (None, Some(_)) => {
                return Err(table.error("into", &"must name a field at the top of the payload"));
            }
            (Some(_), None) => return Err(table.error("output", &"must be replace or ignore")),
            (Some(_), Some(_)) => return Err(table.error("", &"set either output or into")),
        };
        let is_json = table.parsed("as", |kind| match (kind, &output) {
            ("json" | "text", Output::Into(_)) => Ok(kind == "json"),
            (_, Output::Into(_)) => Err("must be json or text".to_owned()),
            _ => Err("needs into".to_owned()),
        })?;
        let (pipeline, step) = (pipeline.to_owned(), step.to_owned());
        Ok(Self { effect, output, is_json, is_raw: table.switch("raw")?, pipeline, step })
    }

    pub(super) fn is_command(&self) -> bool {
        matches!(self.effect, Effect::Command(_))
    }

    pub(super) async fn run(
        &self,
        message: Message,
        runners: &Runners,
    ) -> Result<Message, Failure> {
        // Checked first, so that a message that cannot take the answer has no effect.
        if matches!(self.output, Output::Into(_)) && !json_of(&message)?.starts_with('{') {
            return Err(Failure::rejected("into needs a payload that is a JSON object"));
        }
        let (answer, is_json) = match &self.effect {
            Effect::Command(command) => {
                (self.run_command(command, &message, runners).await?, false)
            }
            Effect::Request(request) => self.send(request, &message, runners).await?,
        };
        let payload = match &self.output {
            Output::Replace if !answer.is_empty() => answer,
            Output::Replace | Output::Ignore => return Ok(message),
            Output::Into(name) => {
                let value = value_of(&answer, self.is_json.unwrap_or(is_json))?;
                with_field(json_of(&message)?, name, &value).into()
            }
        };
        if payload.len() > MESSAGE_BYTES_MAX {
            return Err(too_large());
        }
        Ok(message.with_payload(payload))
    }

    /// Text gains a line break as input and loses one as output, so that `cat` changes no payload.
    async fn run_command(
        &self,
        command: &Command,
        message: &Message,
        runners: &Runners,
    ) -> Result<Bytes, Failure> {
        let spec = command.spec(&values(message)).map_err(Failure::rejected)?;
        let (program, pause_max) =
            runners.program(&self.pipeline, spec, 0).map_err(Failure::unavailable)?;
        let variables =
            Vec::from_iter(self.key(message).map(|key| ("PURLIN_IDEMPOTENCY_KEY", key)));
        let is_line = |bytes: &[u8]| !self.is_raw && str::from_utf8(bytes).is_ok();
        let mut input = message.payload().to_vec();
        input.extend(is_line(message.payload()).then_some(b'\n'));
        let captured = Arc::<Captured>::default();
        let (kept, is_wanted) = (Arc::clone(&captured), self.output != Output::Ignore);
        let keep = Arc::new(move |bytes: &[u8]| kept.push(if is_wanted { bytes } else { &[] }));
        let exited = tokio::select! {
            biased;
            () = captured.overflow.notified() => return Err(too_large()),
            exited = program.run_once_with_input(&variables, pause_max, input, keep) => exited,
        };
        let exited = exited.map_err(Failure::unavailable)?;
        let mut output = std::mem::take(&mut *captured.bytes.lock());
        if is_line(&output) {
            output.pop_if(|last| *last == b'\n');
        }
        let why = action::with_excerpt(&exited.description, &exited.stderr);
        match exited.status {
            Some(0) if output.len() > MESSAGE_BYTES_MAX => Err(too_large()),
            Some(0) => Ok(output.into()),
            Some(EXIT_REFUSED) => Err(Failure::rejected(why)),
            Some(EXIT_UNAVAILABLE) => Err(Failure::unavailable(why)),
            _ => Err(why.into()),
        }
    }

    /// Returns the body of the response, and whether its type is JSON.
    async fn send(
        &self,
        request: &Request,
        message: &Message,
        runners: &Runners,
    ) -> Result<(Bytes, bool), Failure> {
        let built = request.build_with(&values(message), Some(message.payload()));
        let mut built = built.map_err(Failure::rejected)?;
        let (url, configured) = (built.uri().clone(), built.headers().clone());
        if let Some(key) = self.key(message) {
            built.headers_mut().entry("idempotency-key").or_insert(HeaderValue::try_from(key)?);
        }
        let response = runners.client().send(built).await.map_err(Failure::unavailable)?;
        let status = response.status();
        if !status.is_success() {
            let failure = HttpSink::failure(&url, &configured, response).await;
            // A URL with placeholders can lack its object for one message only.
            let is_own_fault = status == StatusCode::NOT_FOUND && !request.has_constant_url();
            return Err(if is_own_fault { Failure::rejected(failure) } else { failure });
        }
        let content_type = response.headers().get(header::CONTENT_TYPE);
        let is_json = content_type.and_then(|it| it.to_str().ok()).is_some_and(names_json);
        match response.into_body().bytes(MESSAGE_BYTES_MAX).await {
            _ if self.output == Output::Ignore => Ok((Bytes::new(), false)),
            Err(purlin_http::Error::TooLarge { .. }) => Err(too_large()),
            body => Ok((body?, is_json)),
        }
    }

    /// Returns the same text for each try of a message that has an identity.
    fn key(&self, message: &Message) -> Option<String> {
        Some(format!("{}/{}/{}", self.pipeline, self.step, percent_encoded(&message.identity()?)))
    }
}

impl Captured {
    fn push(&self, more: &[u8]) {
        // One further byte can be the last line break.
        let (mut bytes, limit) = (self.bytes.lock(), MESSAGE_BYTES_MAX + 1);
        if bytes.len() <= limit {
            bytes.extend_from_slice(more);
        }
        if bytes.len() > limit {
            self.overflow.notify_one();
        }
    }
}

/// Returns an answer as the JSON value of a field.
fn value_of(answer: &[u8], is_json: bool) -> Result<String, Failure> {
    let text = str::from_utf8(answer).map_err(|why| format!("the answer is not text: {why}"))?;
    match text.trim_start_matches('\u{feff}') {
        text if !is_json => Ok(json::quoted(text)),
        "" => Ok("null".to_owned()),
        text => match serde_json::from_str::<&RawValue>(text) {
            Ok(value) => Ok(json::one_line(value.get())),
            Err(why) => Err(format!("the answer is not JSON: {why}").into()),
        },
    }
}

fn too_large() -> Failure {
    Failure::rejected(format!("the answer exceeds limit {MESSAGE_BYTES_MAX} bytes"))
}

/// Returns the values of the placeholders as a JSON object. A part that is not UTF-8 has no value.
fn values(message: &Message) -> String {
    let text = |bytes: &[u8]| str::from_utf8(bytes).ok().map(str::to_owned);
    // Reversed, so that the first of two headers with one name remains.
    let headers = message.headers().iter().rev();
    let headers =
        headers.filter_map(|(name, value)| Some((name.to_ascii_lowercase(), text(value)?)));
    let headers = BTreeMap::from_iter(headers);
    let values = [
        text(message.payload()).map(|it| json::from_text(&it)),
        message.key().and_then(|key| text(key)).map(|it| json::quoted(&it)),
        message.id().map(json::quoted),
        serde_json::to_string(&headers).ok(),
    ];
    let fields =
        SCOPE.iter().zip(values).filter_map(|(name, it)| Some(format!(r#""{name}":{}"#, it?)));
    format!("{{{}}}", Vec::from_iter(fields).join(","))
}

/// Sets a field of a JSON object, and changes no other byte.
fn with_field(object: &str, name: &str, value: &str) -> String {
    let fields = json::fields(object).unwrap_or_default();
    if let Some(old) = fields.get(name) {
        let start = old.as_ptr().addr() - object.as_ptr().addr();
        return [&object[..start], value, &object[start + old.len()..]].concat();
    }
    let comma = if fields.is_empty() { "" } else { "," };
    format!("{}{comma}{}:{value}}}", &object[..object.len() - 1], json::quoted(name))
}
