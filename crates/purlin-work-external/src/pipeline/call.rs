//! A step that passes a message to a command or a server, and takes the answer.

use std::{collections::BTreeMap, path::Path, sync::Arc};

use bytes::Bytes;
use http::{HeaderValue, StatusCode};
use parking_lot::Mutex;
use purlin_pipeline::{Failure, HttpSink, MESSAGE_BYTES_MAX, Message};

use super::field::json_of;
use crate::{
    action::{self, Effect, Runners},
    command::{Command, EXIT_REFUSED},
    json,
    request::Request,
    table::{Parsed, Table},
    template::percent_encoded,
};

pub(super) const KEYS: &[&str] = &["output", "into"];
/// The placeholders. The first is the default body of a request.
const SCOPE: [&str; 4] = ["payload", "key", "id", "headers"];
/// The exit status that asks for another try without a limit: `EX_TEMPFAIL` of sysexits.h.
const EXIT_UNAVAILABLE: i32 = 75;

#[derive(Debug)]
pub(super) struct Call {
    effect: Effect,
    output: Output,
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
        Ok(Self { effect, output, pipeline: pipeline.to_owned(), step: step.to_owned() })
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
        let answer = match &self.effect {
            Effect::Command(command) => self.run_command(command, &message, runners).await?,
            Effect::Request(request) => self.send(request, &message, runners).await?,
        };
        let payload = match &self.output {
            Output::Replace if !answer.is_empty() => answer,
            Output::Replace | Output::Ignore => return Ok(message),
            Output::Into(name) => {
                let text = str::from_utf8(&answer)
                    .map_err(|why| format!("the answer is not text: {why}"))?;
                let text = text.trim_start_matches('\u{feff}');
                let value = if text.is_empty() { "null".to_owned() } else { json::from_text(text) };
                with_field(json_of(&message)?, name, &value).into()
            }
        };
        if payload.len() > MESSAGE_BYTES_MAX {
            return Err(too_large());
        }
        Ok(message.with_payload(payload))
    }

    /// The input gains a line break and the output loses one, so that `cat` changes no payload.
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
        let (input, output) =
            ([message.payload(), &b"\n"[..]].concat(), Arc::<Mutex<Vec<u8>>>::default());
        let limit = if self.output == Output::Ignore { 0 } else { MESSAGE_BYTES_MAX + 2 };
        let kept = Arc::clone(&output);
        let keep = Arc::new(move |bytes: &[u8]| {
            let mut kept = kept.lock();
            let space = limit - kept.len();
            kept.extend_from_slice(&bytes[..bytes.len().min(space)]);
        });
        let exited = program.run_once_with_input(&variables, pause_max, input, keep).await;
        let exited = exited.map_err(Failure::unavailable)?;
        let mut output = std::mem::take(&mut *output.lock());
        output.pop_if(|last| *last == b'\n');
        let why = action::with_excerpt(&exited.description, &exited.stderr);
        match exited.status {
            Some(0) if output.len() > MESSAGE_BYTES_MAX => Err(too_large()),
            Some(0) => Ok(output.into()),
            Some(EXIT_REFUSED) => Err(Failure::rejected(why)),
            Some(EXIT_UNAVAILABLE) => Err(Failure::unavailable(why)),
            _ => Err(why.into()),
        }
    }

    async fn send(
        &self,
        request: &Request,
        message: &Message,
        runners: &Runners,
    ) -> Result<Bytes, Failure> {
        let built = request.build_with(&values(message), Some(message.payload()));
        let mut built = built.map_err(Failure::rejected)?;
        if let Some(key) = self.key(message) {
            built.headers_mut().entry("idempotency-key").or_insert(HeaderValue::try_from(key)?);
        }
        let url = built.uri().clone();
        let response = runners.client().send(built).await.map_err(Failure::unavailable)?;
        let status = response.status();
        if !status.is_success() {
            let failure = HttpSink::failure(&url, response).await;
            // A URL with placeholders can lack its object for one message only.
            let is_own_fault = status == StatusCode::NOT_FOUND && !request.has_constant_url();
            return Err(if is_own_fault { Failure::rejected(failure) } else { failure });
        }
        match response.into_body().bytes(MESSAGE_BYTES_MAX).await {
            _ if self.output == Output::Ignore => Ok(Bytes::new()),
            Err(purlin_http::Error::TooLarge { .. }) => Err(too_large()),
            body => Ok(body?),
        }
    }

    /// Returns the same text for each try of a message that has an identity.
    fn key(&self, message: &Message) -> Option<String> {
        Some(format!("{}/{}/{}", self.pipeline, self.step, percent_encoded(&message.identity()?)))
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
