//! Routes for feature flags. Flags are written on any node and evaluated locally. Every change is
//! audited.

use std::{collections::BTreeSet, sync::Arc};

use axum::{
    Json,
    extract::State,
    http::{HeaderMap, StatusCode, Uri},
    response::Response,
};
use purlin_api::{
    flags::{
        self as api, AskerRequest, AuditReport, EvaluationReport, FlagDefinition, FlagReport,
        FlagsReport, KillRequest, RolloutDefinition, RuleDefinition,
    },
    state::RemovedReport,
};
use purlin_core::{Advice, HlcTimestamp};
use purlin_handler::{
    Caller, Context, JsonObject, Module, Params, Problem,
    page::Page,
    problem::{absent, no_such_route},
    replica::{persisted, refused, written_response},
};
use purlin_replica::{
    FlagsCapability,
    flag::{EvaluationContext, EvaluationReason, Flag, FlagError, Rollout},
    flags::{AuditEntry, FlagChange, FlagsError, NamedFlag, Reason},
};
use serde_json::Value;

pub(super) fn routes() -> Module {
    Module::new()
        .serve::<api::List, _>(list)
        .serve::<api::Get, _>(get)
        .serve::<api::Put, _>(put)
        .serve::<api::Remove, _>(remove)
        .serve::<api::Kill, _>(kill)
        .serve::<api::Evaluate, _>(evaluate)
        .with_schema::<api::FlagsChanged>()
}

async fn list(
    State(context): State<Context>,
    params: Params,
) -> Result<Json<FlagsReport>, Problem> {
    let page = Page::read(&params)?;
    let prefix = params.get("prefix").unwrap_or_default();
    let flags = context.host().service::<FlagsCapability>();
    let mut found = flags.list(prefix, params.get("after"), page.limit + 1);
    let next = page.cut(&mut found, |flag| flag.name.as_bytes(), |flag| flag.name.len());
    let report = |flag: &Arc<NamedFlag>| {
        flag_report(flag, flags.audit(&flag.name).first().map(audit_report))
    };
    Ok(Json(FlagsReport { flags: found.iter().map(report).collect(), next }))
}

async fn get(
    State(context): State<Context>,
    caller: Caller,
    params: Params,
) -> Result<Json<FlagReport>, Problem> {
    let name = params.path("name")?;
    let flags = context.host().service::<FlagsCapability>();
    let Some(flag) = flags.get(&name) else {
        let last = flags.audit(&name).into_iter().next();
        let Some(last) = last.filter(|_| !caller.credential().is_anonymous()) else {
            return Err(absent("flag", &name));
        };
        let detail = format!(
            "flag {name:?} not found: {:?} deleted it at Unix time {}",
            last.who,
            last.at.as_millis() / 1_000
        );
        let problem = Problem::new(StatusCode::NOT_FOUND, "absent", "Not found", detail);
        return Err(problem.with_field("flag", &name, "an existing name"));
    };
    let audit: Vec<AuditReport> = flags.audit(&name).iter().map(audit_report).collect();
    let mut report = flag_report(&flag, audit.first().cloned());
    if caller.credential().is_anonymous() {
        let how = match context.has_token() {
            true => "send `Authorization: Bearer TOKEN`",
            false => "this node has no token: set `http.token_file`",
        };
        report.audit_note = Some(format!("the audit trail needs the token: {how}"));
    } else {
        report.audit = Some(audit);
    }
    Ok(Json(report))
}

async fn put(
    State(context): State<Context>,
    caller: Caller,
    params: Params,
    headers: HeaderMap,
    mut body: JsonObject,
) -> Result<Response, Problem> {
    let name = params.path("name")?;
    let reason = reason(&caller, &headers, &mut body)?;
    let sets_killed = body.has("killed");
    let mut flag: Flag =
        body.read("a flag's definition: description, killed, otherwise, rules, who, why")?;
    let flags = context.host().service::<FlagsCapability>();
    let present = flags.get(&name);
    if let Some(expected) = params.get("if_version") {
        check_version(expected, present.as_ref().map(|flag| flag.version))?;
    }
    if !sets_killed {
        // An edit must not turn off a kill switch that its author may not have seen.
        flag.killed = present.is_some_and(|present| present.flag.killed);
    }
    let version = flags.define(&name, flag, &reason).map_err(|error| flag_problem(&error))?;
    persisted(flags.set(), &Advice::Retry).await?;
    Ok(written_response(version))
}

fn check_version(expected: &str, is: Option<HlcTimestamp>) -> Result<(), Problem> {
    let expected: HlcTimestamp = expected.parse().map_err(|error| {
        let bound = "a version as in GET /v1/flags/{name}";
        Problem::bad_input("if_version", expected, bound, format!("{error}"))
    })?;
    if is == Some(expected) {
        return Ok(());
    }
    let now = is.map(|version| version.to_string());
    let detail = match &now {
        Some(version) => format!("the flag was changed concurrently; its version is {version}"),
        None => "the flag was removed concurrently".to_owned(),
    };
    let title = "Version mismatch";
    Err(Problem::new(StatusCode::CONFLICT, "version_mismatch", title, detail)
        .with_outcome(purlin_core::Outcome::NotDone, &Advice::Retry)
        .with_version(now))
}

async fn remove(
    State(context): State<Context>,
    caller: Caller,
    params: Params,
    headers: HeaderMap,
    body: Option<JsonObject>,
) -> Result<Json<RemovedReport>, Problem> {
    let name = params.path("name")?;
    let reason = reason(&caller, &headers, &mut body.unwrap_or_default())?;
    let flags = context.host().service::<FlagsCapability>();
    // Audit trails are stored in the same set. Validate the name so that they cannot be removed.
    Flag::default().check(&name).map_err(|error| flag_problem(&error.into()))?;
    let removed = flags.remove(&name, &reason).map_err(|error| flag_problem(&error))?;
    persisted(flags.set(), &Advice::Retry).await?;
    Ok(Json(RemovedReport { removed }))
}

async fn kill(
    State(context): State<Context>,
    caller: Caller,
    uri: Uri,
    params: Params,
    headers: HeaderMap,
    mut body: JsonObject,
) -> Result<Json<FlagReport>, Problem> {
    let name = &name_before_action(&params, &uri)?;
    let reason = reason(&caller, &headers, &mut body)?;
    let request: KillRequest = body.read("{\"killed\": true or false, \"who\", \"why\"}")?;
    let flags = context.host().service::<FlagsCapability>();
    flags.kill(name, request.killed, &reason).map_err(|error| flag_problem(&error))?;
    persisted(flags.set(), &Advice::Retry).await?;
    let flag = flags.get(name).ok_or_else(|| absent("flag", name))?;
    Ok(Json(flag_report(&flag, flags.audit(name).first().map(audit_report))))
}

async fn evaluate(
    State(context): State<Context>,
    uri: Uri,
    params: Params,
    body: JsonObject,
) -> Result<Json<EvaluationReport>, Problem> {
    let name = &name_before_action(&params, &uri)?;
    let request: AskerRequest = body.read("{\"actor\", \"groups\", \"attributes\"}")?;
    let asker = EvaluationContext {
        actor: request.actor,
        groups: request.groups.into_iter().collect(),
        attributes: request.attributes,
    };
    let flags = context.host().service::<FlagsCapability>();
    let evaluation = flags.evaluate(name, &asker);
    let flag = flags.get(name);
    Ok(Json(explain(evaluation.on, evaluation.because, flag.as_deref(), &asker)))
}

/// Returns the flag before `/kill` or `/evaluate`. The router also matches an empty name there.
fn name_before_action(params: &Params, uri: &Uri) -> Result<String, Problem> {
    let name = params.path("name")?;
    if name.is_empty() {
        Err(no_such_route(uri.path(), "the flag's name is missing"))
    } else {
        Ok(name)
    }
}

/// Removes `who` and `why` from the body and returns them, falling back to the headers.
fn reason(caller: &Caller, headers: &HeaderMap, body: &mut JsonObject) -> Result<Reason, Problem> {
    let mut given = |field: &str, header: &str| -> Result<Option<String>, Problem> {
        match body.take(field) {
            Some(Value::String(text)) => Ok(Some(text)),
            None | Some(Value::Null) => Ok(headers
                .get(header)
                .map(|value| String::from_utf8_lossy(value.as_bytes()).into_owned())),
            Some(other) => {
                let detail = format!("{field} must be a string, not {other}");
                Err(Problem::bad_input(field, &other.to_string(), "text", detail))
            }
        }
    };
    let who = given("who", "purlin-who")?.filter(|who| !who.trim().is_empty());
    let why = given("why", "purlin-why")?.unwrap_or_default();
    Ok(Reason { who: caller.author(who), why })
}

fn flag_problem(error: &FlagsError) -> Problem {
    match error {
        FlagsError::State(error) => refused(error),
        FlagsError::Unknown(name) => absent("flag", name),
        FlagsError::Flag(refusal) => {
            let (field, bound) = match refusal {
                FlagError::TooLong { field, max, .. } => (*field, format!("at most {max}")),
                FlagError::BasisPoints(_) => ("basis_points", "0 to 10000".to_owned()),
                FlagError::Name(_) | _ => (
                    "name",
                    "1 to 256 letters, digits, `-`, `_`, `.` or `/`, not under audit/".to_owned(),
                ),
            };
            Problem::bad_input(field, &refusal.to_string(), &bound, refusal.to_string())
        }
        _ => Problem::bad_input("flag", "", "a flag", error.to_string()),
    }
}

fn flag_report(named: &NamedFlag, last_change: Option<AuditReport>) -> FlagReport {
    let definition = definition(&named.flag);
    FlagReport {
        name: named.name.clone(),
        version: named.version.to_string(),
        summary: summary(&named.flag),
        description: definition.description,
        killed: definition.killed,
        otherwise: definition.otherwise,
        rules: definition.rules,
        last_change,
        audit: None,
        audit_note: None,
    }
}

fn definition(flag: &Flag) -> FlagDefinition {
    let list = |texts: &BTreeSet<String>| texts.iter().cloned().collect();
    let rules = flag.rules.iter().map(|rule| RuleDefinition {
        actors: list(&rule.actors),
        groups: list(&rule.groups),
        attributes: rule
            .attributes
            .iter()
            .map(|(name, values)| (name.clone(), list(values)))
            .collect(),
        from: rule.from.map(|at| at.as_millis()),
        until: rule.until.map(|at| at.as_millis()),
        then: rollout(rule.then),
    });
    FlagDefinition {
        description: flag.description.clone(),
        killed: flag.killed,
        otherwise: rollout(flag.otherwise),
        rules: rules.collect(),
    }
}

fn rollout(rollout: Rollout) -> RolloutDefinition {
    match rollout {
        Rollout::Off => RolloutDefinition::Off,
        Rollout::On => RolloutDefinition::On,
        Rollout::BasisPoints(points) => RolloutDefinition::BasisPoints(points),
    }
}

fn audit_report(entry: &AuditEntry) -> AuditReport {
    let (what, definition) = match &entry.change {
        FlagChange::Set(flag) => (format!("set to {}", summary(flag)), Some(definition(flag))),
        FlagChange::Killed(true) => ("killed".to_owned(), None),
        FlagChange::Killed(false) => ("brought back".to_owned(), None),
        FlagChange::Removed => ("removed".to_owned(), None),
    };
    AuditReport {
        at_ms: entry.at.as_millis(),
        who: entry.who.clone(),
        why: entry.why.clone(),
        node: entry.node.to_string(),
        what,
        definition,
    }
}

/// Summarises a flag, for example `on for everybody, 2 rules`.
fn summary(flag: &Flag) -> String {
    let rules = match flag.rules.len() {
        0 => String::new(),
        1 => ", 1 rule".to_owned(),
        count => format!(", {count} rules"),
    };
    let killed = if flag.killed { "killed; else " } else { "" };
    format!("{killed}{}{rules}", share(flag.otherwise))
}

fn share(rollout: Rollout) -> String {
    match rollout {
        Rollout::Off => "off for everybody".to_owned(),
        Rollout::On => "on for everybody".to_owned(),
        Rollout::BasisPoints(points) if points % 100 == 0 => {
            format!("{} % of actors", points / 100)
        }
        Rollout::BasisPoints(points) => {
            format!("{}.{:02} % of actors", points / 100, points % 100)
        }
    }
}

fn explain(
    on: bool,
    because: EvaluationReason,
    flag: Option<&NamedFlag>,
    asker: &EvaluationContext,
) -> EvaluationReport {
    let who = asker
        .actor
        .as_deref()
        .map_or_else(|| "an anonymous actor".to_owned(), |actor| format!("{actor:?}"));
    let is = if on { "on" } else { "off" };
    let decided = |rollout: Rollout| match rollout {
        Rollout::BasisPoints(_) if asker.actor.is_none() => {
            format!("{}, and a percentage needs an actor", share(rollout))
        }
        Rollout::BasisPoints(_) if on => format!("{}, and {who} is among them", share(rollout)),
        Rollout::BasisPoints(_) => format!("{}, and {who} is not among them", share(rollout)),
        Rollout::Off | Rollout::On => share(rollout),
    };
    let (because, rule, reason) = match because {
        EvaluationReason::Unknown => ("unknown", None, "there is no flag of that name".to_owned()),
        EvaluationReason::Killed => ("killed", None, "the kill switch is on".to_owned()),
        EvaluationReason::Rule(at) => {
            let then = flag.and_then(|flag| flag.flag.rules.get(at)).map(|rule| decided(rule.then));
            let then = then.unwrap_or_default();
            ("rule", Some(at as u64), format!("rule {} matches: {then}", at + 1))
        }
        EvaluationReason::Otherwise => {
            let then = flag.map(|flag| decided(flag.flag.otherwise)).unwrap_or_default();
            ("otherwise", None, format!("no rule matches: {then}"))
        }
    };
    EvaluationReport {
        on,
        because: because.to_owned(),
        rule,
        explanation: format!("{is} for {who}: {reason}"),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_api_form_of_a_flag_matches_its_stored_form() {
        let given = json!({
            "description": "new cart", "killed": true, "otherwise": {"basis_points": 1250},
            "rules": [{"actors": ["ada"], "groups": ["staff"], "attributes": {"country": ["de"]},
                "from": 1, "until": 2, "then": "on"}],
        });
        let kept: Flag = serde_json::from_value(given.clone()).unwrap();
        assert_eq!(serde_json::to_value(definition(&kept)).unwrap(), given);
        assert_eq!(serde_json::to_value(&kept).unwrap(), given);
        assert_eq!(summary(&kept), "killed; else 12.50 % of actors, 1 rule");
    }

    #[derive(Debug)]
    struct Anonymous;

    impl purlin_handler::caller::Credential for Anonymous {
        fn who(&self) -> String {
            "anonymous".to_owned()
        }

        fn permissions(&self) -> &purlin_access::Permissions {
            static ALL: purlin_access::Permissions = purlin_access::Permissions::ALL;
            &ALL
        }

        fn is_anonymous(&self) -> bool {
            true
        }

        fn is_admin(&self) -> bool {
            false
        }
    }

    #[test]
    fn audit_fields_in_the_body_override_the_headers() {
        let mut headers = HeaderMap::new();
        headers.insert("purlin-who", "bob".parse().unwrap());
        headers.insert("purlin-why", "because".parse().unwrap());
        let object = |body: Value| JsonObject::parse(body.to_string().as_bytes()).unwrap().unwrap();
        let mut body = object(json!({"who": "ada", "otherwise": "on"}));
        let given = reason(&Caller::new(Anonymous), &headers, &mut body).unwrap();
        assert_eq!((given.who.as_str(), given.why.as_str()), ("ada", "because"));
        assert!(!body.has("who") && body.has("otherwise"));
        assert_eq!(
            reason(&Caller::new(Anonymous), &HeaderMap::new(), &mut object(json!({}))).unwrap().who,
            "anonymous"
        );
        assert!(reason(&Caller::new(Anonymous), &headers, &mut object(json!({"why": 7}))).is_err());
    }
}
