//! `purlin token`: creates, lists and revokes the tokens of the HTTP API.

use std::time::Duration;

use purlin_access::token;
use purlin_api::access::{self as api, TokenReport, TokenRequest};
use purlin_command::{Client, CommandResult, Failure, Output, Tone, output::date_time, table};

use crate::args::{CreateTokenArgs, Lifetime, TokenCommand};

const LIFETIME_DEFAULT: Duration = Duration::from_secs(90 * 24 * 60 * 60);

pub(crate) async fn token(
    client: &Client,
    command: &TokenCommand,
    output: &mut Output,
) -> CommandResult {
    let client = &client.preferring_ready().await;
    match command {
        TokenCommand::Create(args) => create(client, args, output).await,
        TokenCommand::Ls { all } => list(client, *all, output).await,
        TokenCommand::Revoke { token } => revoke(client, token.reveal(), output).await,
    }
}

async fn create(client: &Client, args: &CreateTokenArgs, output: &mut Output) -> CommandResult {
    let lifetime = match (args.expires, args.join) {
        (Some(Lifetime::Unlimited), true) => {
            return Err(Failure::Usage("a join token must expire within 7d".to_owned()));
        }
        (Some(Lifetime::Limited(lifetime)), _) => Some(lifetime),
        (None, false) => Some(LIFETIME_DEFAULT),
        (None, true) | (Some(Lifetime::Unlimited), false) => None,
    };
    let mut request = TokenRequest::default();
    request.name.clone_from(&args.name);
    request.role = if args.join { "join".to_owned() } else { args.role.clone() };
    request.grants = args.grant.iter().map(ToString::to_string).collect();
    request.expires_in_ms = lifetime.map(|it| u64::try_from(it.as_millis()).unwrap_or(u64::MAX));
    request.rate_max = args.rate;
    request.body_bytes_max = args.body_max.map(|bytes| u32::try_from(bytes).unwrap_or(u32::MAX));
    let node = client.pinned().await?;
    let created = node.call(api::CreateToken::new(), &request).await?;
    if output.is_json() {
        return output.json(&created);
    }
    // Only the secret goes to standard output, so that it can be redirected into a token file.
    output.line(&created.secret)?;
    output.flush()?;
    let TokenReport { id, name, .. } = &created.token;
    output.note(&format!("created token {id} for {name}; expires: {}", expiry(&created.token)));
    if args.join {
        // Only its issuer accepts a join token.
        let endpoint = &node.endpoints()[0];
        let url = endpoint
            .member
            .as_ref()
            .map_or_else(|| endpoint.url.clone(), |it| format!("URL-OF-{it}"));
        output.note(&format!("on the new machine: purlin join {url} --token-file FILE"));
    } else if !created.unconfirmed.is_empty() {
        output.note(&format!("not yet valid on {}", created.unconfirmed.join(", ")));
    }
    Ok(())
}

async fn list(client: &Client, all: bool, output: &mut Output) -> CommandResult {
    let mut report = client.call(api::ListTokens::new(), ()).await?;
    report.tokens.retain(|token| all || !has_ended(token));
    if output.is_json() {
        return output.json(&report);
    }
    let row = |token: &TokenReport| {
        let rate = token.rate_max.map(|rate| format!("{rate}/s"));
        let limits: Vec<_> =
            rate.into_iter().chain(token.body_bytes_max.map(|it| format!("{it} B"))).collect();
        let grants = match &token.issuer {
            Some(issuer) => format!("one join through {issuer}"),
            None if token.grants.is_empty() => "everything".to_owned(),
            None => token.grants.join(" "),
        };
        vec![
            (Tone::Quiet, token.id.clone()),
            (Tone::Strong, token.name.clone()),
            (Tone::Quiet, token.role.clone()),
            (if token.state == "active" { Tone::Good } else { Tone::Warning }, token.state.clone()),
            (Tone::Quiet, expiry(token)),
            (Tone::Quiet, if limits.is_empty() { "-".to_owned() } else { limits.join(", ") }),
            (Tone::Quiet, grants),
        ]
    };
    let rows: Vec<_> = report.tokens.iter().map(row).collect();
    table(&["ID", "NAME", "ROLE", "STATE", "EXPIRES", "LIMITS", "GRANTS"], &rows, output)
}

async fn revoke(client: &Client, given: &str, output: &mut Output) -> CommandResult {
    let node = client.pinned().await?;
    let id = find_id(&node.call(api::ListTokens::new(), ()).await?.tokens, given)?;
    let revoked = node.call(api::RevokeToken::new(&id), ()).await?;
    if output.is_json() {
        return output.json(&revoked);
    }
    for member in &revoked.unconfirmed {
        output.note(&format!("{member} did not confirm: it can accept the token until it reconnects, or for http.tokens_isolated_max without contact"));
    }
    output.line(&format!("revoked token {id} of {}", revoked.token.name))
}

/// Finds the token that an id, a name or a whole token means.
fn find_id(tokens: &[TokenReport], given: &str) -> Result<String, Failure> {
    let given = token::bearer_id(given).or_else(|| token::join_id(given)).unwrap_or(given);
    if let Some(token) = tokens.iter().find(|token| token.id.eq_ignore_ascii_case(given)) {
        return Ok(token.id.clone());
    }
    let named = || tokens.iter().filter(|token| token.name == given);
    let active: Vec<_> = named().filter(|it| !has_ended(it)).map(|it| it.id.as_str()).collect();
    match (&active[..], named().next_back()) {
        ([id], _) => Ok((*id).to_owned()),
        ([], Some(ended)) => Ok(ended.id.clone()),
        // The text is not repeated, because it may be the admin token.
        ([], None) => Err(Failure::not_done("no token has this id or name: see `purlin token ls`")),
        (ids, _) => Err(Failure::NotDone(format!(
            "{} active tokens have the name {given}: revoke one of {}",
            ids.len(),
            ids.join(", ")
        ))),
    }
}

fn has_ended(token: &TokenReport) -> bool {
    matches!(token.state.as_str(), "expired" | "revoked" | "used")
}

fn expiry(token: &TokenReport) -> String {
    token.expires_at_ms.map_or_else(|| "never".to_owned(), date_time)
}
