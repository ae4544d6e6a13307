//! `dead-letters` and `replay`.

use base64::{Engine as _, engine::general_purpose::STANDARD};
use purlin_api::pipelines::{
    self as api, DeadLetterContent, DeadLetterPage, DeadLetterReport, DeadLettersReplayed,
};
use purlin_command::{
    Client, CommandResult, Failure, Output, Tone,
    listing::{Page, list},
    output::{count, date_time, human_bytes, report},
};
use serde_json::json;

use super::{args::LettersArgs, cell, field, optional};

pub(super) async fn dead_letters(
    client: &Client,
    args: &LettersArgs,
    output: &mut Output,
) -> CommandResult {
    let name = &args.name;
    let deleted = match (args.id, args.delete) {
        (None, false) => {
            let head = ["ID", "STORED", "PARTITION", "POSITION", "PAYLOAD", "FAILURE"];
            return list(client, api::ListDeadLetters::new(name), &head, page, output).await;
        }
        (Some(id), false) => {
            let (content, document) = client.document(api::GetDeadLetter::new(name, id)).await?;
            return match (args.payload, output.is_json()) {
                (true, _) => print_payload(content, output),
                (false, true) => output.json(&document),
                (false, false) => show(&content, output),
            };
        }
        (Some(id), true) => {
            client.call(api::DeleteDeadLetter::new(name, id), ()).await.map(|()| 1)?
        }
        (None, true) => client.call(api::DeleteDeadLetters::new(name, args.all), ()).await?.deleted,
    };
    let line = format!("deleted {} of {name}", count(deleted, "dead letter"));
    report(&json!({ "deleted": deleted }), &line, output)
}

fn page(page: &DeadLetterPage) -> Page {
    let row = |letter: &DeadLetterReport| {
        let more = if letter.preview.chars().count() > 40 { "…" } else { "" };
        vec![
            (Tone::Strong, letter.id.to_string()),
            cell(date_time(letter.stored_at_ms)),
            optional(letter.partition.as_ref()),
            optional(letter.position.as_ref()),
            cell(format!("{:.40}{more}", letter.preview)),
            cell(format!("{}: {}", letter.step, letter.error)),
        ]
    };
    Page::new(page.next.as_deref(), page.dead_letters.iter().map(row).collect())
}

fn show(content: &DeadLetterContent, output: &mut Output) -> CommandResult {
    let letter = &content.letter;
    let shown = |text: &Option<String>, code: &Option<String>| {
        text.clone().or_else(|| code.as_ref().map(|code| format!("{code} (base64)")))
    };
    let headers = content.headers.iter().map(|header| {
        let value = shown(&header.value, &header.value_base64);
        ("header", value.map(|value| format!("{}: {value}", header.name)))
    });
    let fields = [
        ("dead letter", Some(letter.id.to_string())),
        ("stored", Some(format!("{} by {}", date_time(letter.stored_at_ms), letter.node))),
        ("partition", letter.partition.clone()),
        ("position", letter.position.clone()),
        ("step", Some(letter.step.clone())),
        ("error", Some(letter.error.clone())),
        ("size", Some(human_bytes(letter.bytes))),
        ("lane", letter.lane.clone()),
        ("key", shown(&content.key, &content.key_base64)),
        ("message id", content.message_id.clone()),
    ];
    for (label, text) in fields.into_iter().chain(headers) {
        text.map_or(Ok(()), |text| field(label, &text, output))?;
    }
    note_if_truncated(letter, output);
    let payload = shown(&content.payload, &content.payload_base64).unwrap_or_default();
    field("payload", &payload, output)
}

fn print_payload(content: DeadLetterContent, output: &mut Output) -> CommandResult {
    note_if_truncated(&content.letter, output);
    let payload = match content.payload {
        Some(text) => Ok(text.into_bytes()),
        None => STANDARD.decode(content.payload_base64.unwrap_or_default()),
    };
    output.value(&payload.map_err(|why| Failure::NotDone(format!("invalid payload: {why}")))?)
}

fn note_if_truncated(letter: &DeadLetterReport, output: &mut Output) {
    if !letter.whole {
        output.note("warning: only the start of this message is stored, so it cannot be replayed");
    }
}

pub(super) async fn replay(
    client: &Client,
    name: &str,
    id: Option<u64>,
    output: &mut Output,
) -> CommandResult {
    let (mut all, mut interruption) = (DeadLettersReplayed::default(), Ok(()));
    if let Some(id) = id {
        client.call(api::Replay::new(name, id), ()).await?;
        all.done = 1;
    } else {
        interruption = replay_pages(client, name, &mut all).await;
    }
    if interruption.is_ok() || all.done > 0 {
        report(&all, &format!("replayed {} of {name}", count(all.done, "dead letter")), output)?;
    }
    interruption?;
    let Some(error) = &all.error else { return Ok(()) };
    let failed = format!("{} failed again", count(all.not_done, "dead letter"));
    Err(match all.unknown {
        0 => Failure::Refused {
            code: "replay_failed".to_owned(),
            text: format!("{failed}: {error}"),
        },
        unknown => Failure::Unknown(format!(
            "the replay stopped with {} unknown, and {failed}: {error}",
            count(unknown, "outcome")
        )),
    })
}

/// Adds the outcomes of each page to `all`. It ends after an unknown outcome, because a sink may be down.
async fn replay_pages(client: &Client, name: &str, all: &mut DeadLettersReplayed) -> CommandResult {
    // Without this bound, a pipeline that keeps producing dead letters would keep the loop running.
    let stored = client.call(api::ListDeadLetters::new(name).limit(1), ()).await?.total;
    while all.done + all.not_done < stored && all.unknown == 0 {
        let page = client.call(api::ReplayPage::new(name).after(all.next.as_deref()), ()).await?;
        all.done += page.done;
        all.not_done += page.not_done;
        all.error = all.error.take().or(page.error);
        (all.unknown, all.next) = (page.unknown, page.next);
        if all.next.is_none() {
            break;
        }
    }
    Ok(())
}
