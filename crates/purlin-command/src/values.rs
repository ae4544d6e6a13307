//! Prints the results of reads and deletes, which are alike for keys, replicated data and caches.

use base64::{Engine as _, engine::general_purpose::STANDARD};
use purlin_api::state::RemovedReport;
use purlin_endpoint::{
    Endpoint,
    content::{Data, Empty},
};
use serde_json::json;

use crate::{
    client::Client,
    exit::{CommandResult, Failure},
    output::Output,
};

/// Prints the value at `endpoint` as it is.
pub async fn read<M>(
    client: &Client,
    endpoint: impl Endpoint<Body = Empty, Response = Data<M>>,
    key: &str,
    output: &mut Output,
) -> CommandResult {
    let Some(value) = client.find(endpoint).await? else {
        let text = format!("{key:?} not found");
        return Err(Failure::Refused { code: "absent".to_owned(), text });
    };
    if !output.is_json() {
        return output.value(&value);
    }
    match std::str::from_utf8(&value) {
        Ok(text) => output.json_entry(&json!({ "key": key, "value": text })),
        Err(_) => {
            output.json_entry(&json!({ "key": key, "value_base64": STANDARD.encode(&value) }))
        }
    }
}

pub fn print_removed(done: RemovedReport, output: &mut Output) -> CommandResult {
    if output.is_json() {
        return output.json(&done);
    }
    if !done.removed {
        output.note("there was nothing to remove");
    }
    Ok(())
}
