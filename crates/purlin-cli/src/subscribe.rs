//! `purlin sub PATTERN`: prints published messages.
//!
//! Payloads are written unchanged, one message per line. Possible gaps are reported on standard
//! error: a lost connection, and whether the node could resume the stream.

use base64::{Engine as _, engine::general_purpose::STANDARD};
use serde::Deserialize;

use crate::{
    args::SubArgs,
    client::{Client, segment},
    exit::{Done, Failure},
    output::Output,
    sse::Event,
};

/// Whether to continue after handling an event.
enum Then {
    GoOn,
    /// The wanted number of messages was printed.
    Stop,
}

pub(crate) async fn subscribe(client: &Client, args: &SubArgs, output: &mut Output) -> Done {
    if args.json {
        output.want_json();
    }
    if args.count == Some(0) {
        return Ok(());
    }
    let (pattern, path) = (&args.pattern, format!("/v1/topics/{}/stream", segment(&args.pattern)));
    let mut subscription = Subscription { left: args.count, last_id: None, output };
    let mut is_again = false;
    loop {
        let (last_id, output) = (subscription.last_id.as_deref(), &mut *subscription.output);
        let mut stream = client.stream(&path, last_id, is_again, output).await?;
        match is_again {
            false => output.note(&format!("subscribed to {pattern} at {}", stream.url)),
            true => output.note(&format!(
                "subscribed again at {}; messages published while there was no connection may be missing",
                stream.url
            )),
        }
        is_again = true;
        while let Some(events) = stream.next().await? {
            for event in events {
                if let Then::Stop = subscription.take(event)? {
                    return subscription.output.flush();
                }
            }
            // Flushing once per chunk gives low latency at low rates and low overhead at high
            // rates.
            subscription.output.flush()?;
        }
        subscription.output.note(&format!("the connection to {} ended", stream.url));
    }
}

struct Subscription<'a> {
    left: Option<u64>,
    last_id: Option<String>,
    output: &'a mut Output,
}

impl Subscription<'_> {
    fn take(&mut self, event: Event) -> Result<Then, Failure> {
        if event.id.is_some() {
            self.last_id.clone_from(&event.id);
        }
        match event.kind.as_str() {
            "message" => self.print(&event),
            "gap" | "lag" => {
                self.output.note(&format!("messages are missing here: {}", event.data));
                Ok(Then::GoOn)
            }
            "end" => {
                self.output.note(&format!("the node ends the stream: {}", event.data));
                Ok(Then::GoOn)
            }
            "ready" => {
                let ready: serde_json::Value =
                    serde_json::from_str(&event.data).unwrap_or_default();
                if ready["everywhere"] == false {
                    self.output.note("some nodes have not confirmed it yet: what is published there now may be missing");
                }
                Ok(Then::GoOn)
            }
            // Ignore event kinds added by later releases.
            _ => Ok(Then::GoOn),
        }
    }

    fn print(&mut self, event: &Event) -> Result<Then, Failure> {
        if self.output.is_json() {
            self.output.json_text(&event.data)?;
        } else {
            let unreadable = |why: &dyn std::fmt::Display| {
                Failure::NotDone(format!("cannot read a message of the stream: {why}"))
            };
            let message: Message<'_> =
                serde_json::from_str(&event.data).map_err(|error| unreadable(&error))?;
            match (message.payload, message.payload_base64) {
                (Some(text), _) => self.output.bytes_line(text.as_bytes())?,
                (None, Some(text)) => {
                    let bytes = STANDARD.decode(&*text).map_err(|error| unreadable(&error))?;
                    self.output.bytes_line(&bytes)?;
                }
                (None, None) => return Err(unreadable(&"it has no payload")),
            }
        }
        if let Some(left) = &mut self.left {
            *left -= 1;
            if *left == 0 {
                return Ok(Then::Stop);
            }
        }
        Ok(Then::GoOn)
    }
}

#[derive(Debug, Deserialize)]
struct Message<'a> {
    #[serde(borrow, default)]
    payload: Option<std::borrow::Cow<'a, str>>,
    #[serde(borrow, default)]
    payload_base64: Option<std::borrow::Cow<'a, str>>,
}
