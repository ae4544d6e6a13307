//! `purlin cells home | failover | lost | remove`.

use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use purlin_api::cells::{self as api, FailoverPlan, TenantHome, TenantList};
use purlin_command::{
    Client, CommandResult, Failure, Output, Tone,
    listing::{Page, Row, list},
    output::{count, report, table},
    progress::progress_bar,
};
use serde_json::json;
use tokio::time::{Instant, sleep};

use super::{
    WITHIN,
    args::{FailoverArgs, HomeArgs},
    keys::shown,
};

const HEAD: [&str; 5] = ["TENANT", "HOME", "EPOCH", "STANDBYS", "STATE"];
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long a command waits for a change, in addition to a lease.
const CHANGE_WITHIN: Duration = Duration::from_secs(60);
const TENANTS_AT_ONCE: usize = 32;

pub(super) async fn home(client: &Client, args: &HomeArgs, output: &mut Output) -> CommandResult {
    let Some(tenant) = &args.tenant else {
        let page = |list: &TenantList| {
            Page::new(list.next.as_deref(), list.tenants.iter().map(row).collect())
        };
        return list(client, api::ListTenants::new(), &HEAD, page, output).await;
    };
    let standbys = (!args.standby.is_empty()).then(|| args.standby.join(","));
    if !args.standby.is_empty() {
        let cell = match &args.cell {
            Some(cell) => cell.clone(),
            None => client.call_within(api::GetTenant::new(tenant), (), WITHIN).await?.cell,
        };
        if args.standby.contains(&cell) {
            return Err(Failure::Usage(format!("{cell} is the home, so it cannot be a standby")));
        }
    }
    let mut home = match (&args.cell, standbys) {
        (None, None) => client.call_within(api::GetTenant::new(tenant), (), WITHIN).await?,
        (cell, standbys) => {
            let endpoint =
                api::PutTenant::new(tenant).cell(cell.as_deref()).standbys(standbys.as_deref());
            client.call_within(endpoint, (), WITHIN).await?
        }
    };
    if let (Some(cell), Some(_)) = (&args.cell, &home.moving_to) {
        output.note(&format!("{cell} catches up; if that takes long, see `purlin cells ls`"));
        let _bar = progress_bar("{spinner} handing over", output);
        home = settled(client, tenant, CHANGE_WITHIN).await?;
        if home.cell != *cell {
            return Err(Failure::NotDone(format!(
                "the handover to {cell} was cancelled: {tenant} is in {}",
                home.cell
            )));
        }
    }
    // A handover makes the former home a standby.
    if args.cell.is_some()
        && home.standbys.iter().any(|it| !args.standby.is_empty() && !args.standby.contains(it))
    {
        home = client
            .call_within(api::PutTenant::new(tenant).standbys(args.standby.join(",")), (), WITHIN)
            .await?;
    }
    if output.is_json() { output.json(&home) } else { table(&HEAD, &[row(&home)], output) }
}

fn row(home: &TenantHome) -> Row {
    let state = match &home.moving_to {
        Some(to) => (Tone::Warning, format!("{} (to {to})", home.state.replace('_', " "))),
        None => (Tone::Good, home.state.clone()),
    };
    let standbys =
        if home.standbys.is_empty() { "none".to_owned() } else { home.standbys.join(",") };
    let quiet = [home.cell.clone(), home.epoch.to_string(), standbys].map(|it| (Tone::Quiet, it));
    [(Tone::Strong, home.tenant.clone())].into_iter().chain(quiet).chain([state]).collect()
}

/// Waits until `tenant` has no change under way. Fails with the code `not_in_federation` if it has ended.
async fn settled(client: &Client, tenant: &str, within: Duration) -> Result<TenantHome, Failure> {
    let (deadline, mut state) = (Instant::now() + within, String::from("changing"));
    while Instant::now() < deadline {
        match Client::poll(|| client.call_within(api::GetTenant::new(tenant), (), WITHIN)).await? {
            Ok(home) if home.state == "ready" => return Ok(home),
            Ok(home) => state = home.state.replace('_', " "),
            Err(failure) if has_ended(&failure) => return Err(failure),
            // Another gateway may be taking over.
            Err(_) => {}
        }
        sleep(POLL_INTERVAL).await;
    }
    Err(Failure::Unknown(format!(
        "{tenant} is still {state}, and the change continues: see `purlin cells ls`"
    )))
}

fn has_ended(failure: &Failure) -> bool {
    matches!(failure, Failure::Refused { code, .. } if code == "not_in_federation")
}

pub(super) async fn remove(client: &Client, tenant: &str, output: &mut Output) -> CommandResult {
    let changed = client.call_within(api::RemoveTenant::new(tenant), (), WITHIN).await?;
    let _bar = progress_bar("{spinner} waiting for the home", output);
    match settled(client, tenant, CHANGE_WITHIN).await {
        Err(failure) if has_ended(&failure) => {
            report(&changed, &format!("removed {tenant}"), output)
        }
        Err(failure) => Err(failure),
        Ok(_) => {
            Err(Failure::NotDone(format!("{tenant} was failed over or created again meanwhile")))
        }
    }
}

pub(super) async fn failover(
    client: &Client,
    args: &FailoverArgs,
    output: &mut Output,
) -> CommandResult {
    let (tenants, to) = (selected(client, args).await?, args.to.as_deref());
    let bar = progress_bar("{spinner} {msg}", output);
    bar.set_message(if args.yes_lose {
        "waiting for the lease of the home to end"
    } else {
        "asking the standbys"
    });
    let plan = async |(tenant, epoch): &(String, Option<u64>)| match args.yes_lose {
        true => {
            client.call_within(api::FailOver::new(tenant).to(to).epoch(epoch), (), WITHIN).await
        }
        false => client.call_within(api::Rehearse::new(tenant).to(to), (), WITHIN).await,
    };
    // All leases are revoked first, so that they expire together.
    let plans: Vec<_> = stream::iter(&tenants).map(plan).buffered(TENANTS_AT_ONCE).collect().await;
    let finish = async |plan: Result<FailoverPlan, Failure>| {
        let plan = plan?;
        let within = CHANGE_WITHIN + Duration::from_millis(plan.wait_ms);
        let home =
            if args.yes_lose { Some(settled(client, &plan.tenant, within).await?) } else { None };
        Ok::<_, Failure>((plan, home))
    };
    let results: Vec<_> = stream::iter(plans).map(finish).buffered(TENANTS_AT_ONCE).collect().await;
    bar.finish_and_clear();
    let mut failures = Vec::new();
    for result in results {
        match result {
            Ok((plan, home)) if output.is_json() => {
                output.json_entry(&json!({ "plan": plan, "home": home }))?
            }
            Ok((plan, home)) => output.line(&describe(&plan, home.as_ref()))?,
            Err(failure) => failures.push(failure),
        }
    }
    let last = failures.pop();
    failures.iter().for_each(|failure| output.failure(failure));
    match last {
        Some(failure) => Err(failure),
        None if args.rehearse
            && client.call(api::GetStatus::new(), ()).await?.global_leader.is_none() =>
        {
            Err(Failure::NotDone(
                "a failover would fail: this cell reaches no majority of the global group".into(),
            ))
        }
        None if args.rehearse || args.yes_lose => Ok(()),
        None => Err(Failure::NotDone("nothing was changed: repeat it with --yes-lose".to_owned())),
    }
}

/// Lists the tenants to fail over. With `--cell` each has its epoch, so that one that has moved stays there.
async fn selected(
    client: &Client,
    args: &FailoverArgs,
) -> Result<Vec<(String, Option<u64>)>, Failure> {
    let Some(cell) = &args.cell else {
        return Ok(args.tenant.iter().map(|it| (it.clone(), None)).collect());
    };
    let (mut tenants, mut after) = (Vec::new(), None);
    loop {
        let page = client
            .call_within(api::ListTenants::new().cell(cell).after(after.as_deref()), (), WITHIN)
            .await?;
        tenants.extend(page.tenants.into_iter().map(|home| (home.tenant, Some(home.epoch))));
        after = page.next;
        if after.is_none() && tenants.is_empty() {
            return Err(Failure::NotDone(format!("{cell} is the home of no tenant")));
        } else if after.is_none() {
            return Ok(tenants);
        }
    }
}

fn describe(plan: &FailoverPlan, home: Option<&TenantHome>) -> String {
    let FailoverPlan { tenant, from, to, position, missing, wait_ms, .. } = plan;
    match home.map(|home| (&home.cell, home.epoch, home.forced_at)) {
        Some((cell, epoch, None)) => format!(
            "{tenant} is in {cell}, epoch {epoch}; nothing was lost, because {from} sent all writes"
        ),
        Some((cell, epoch, Some(kept))) => format!(
            "{tenant} is in {cell}, epoch {epoch}, with its first {}; `purlin cells lost {tenant}` lists any \
             later ones once {from} returns",
            count(kept, "write")
        ),
        None => {
            let loss = match missing {
                Some(missing) => format!(
                    "{from} has {missing} more, which are lost unless it can still send them"
                ),
                None => format!("{from} does not reply, so any later writes are lost"),
            };
            let wait = Duration::from_millis(*wait_ms);
            format!(
                "{tenant} would move from {from} to {to} after up to {wait:?}. {to} has {}; {loss}",
                count(*position, "write")
            )
        }
    }
}

pub(super) async fn lost(client: &Client, tenant: &str, output: &mut Output) -> CommandResult {
    let list = client.call_within(api::GetLost::new(tenant), (), WITHIN).await?;
    let shown_losses =
        if output.is_json() { output.json(&list).map(|()| &[][..])? } else { &list.losses };
    for loss in shown_losses {
        let rest = if loss.complete { "" } else { "; some deletions are not listed" };
        let (writes, after) = (count(loss.writes, "write"), loss.after);
        output.line(&format!(
            "{} lost {writes} of epoch {}, after position {after}{rest}",
            loss.cell, loss.epoch
        ))?;
        let row = |it: &api::LostWrite| {
            let value = shown(it.value.as_deref(), it.value_base64.is_some());
            vec![
                (Tone::Quiet, it.position.to_string()),
                (Tone::Strong, it.key.clone()),
                (Tone::Quiet, value),
            ]
        };
        table(
            &["POSITION", "KEY", "LAST LOST VALUE"],
            &Vec::from_iter(loss.changes.iter().map(row)),
            output,
        )?;
    }
    if !list.pending.is_empty() {
        return Err(Failure::Unknown(format!(
            "more may be lost: there is no report yet from {}",
            list.pending.join(", ")
        )));
    } else if list.losses.is_empty() {
        let forced = client.call_within(api::GetTenant::new(tenant), (), WITHIN).await?.forced_at;
        let caveat =
            forced.map_or("", |_| "; a report ends when it is discarded or its cell is forgotten");
        output.note(&format!("no cell reports lost writes of {tenant}{caveat}"));
    }
    Ok(())
}
