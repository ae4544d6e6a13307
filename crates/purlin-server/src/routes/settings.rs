//! Routes that read and change this node's live settings.

use std::sync::Arc;

use axum::{
    Extension, Json,
    extract::State,
    http::{StatusCode, Uri},
};
use purlin::{
    config::EffectiveSetting,
    settings::{Change, SettingsError},
};
use serde_json::Value;

use crate::{
    access::{AuditDetail, Identity},
    app::App,
    input::Params,
    json::JsonObject,
    problem::{Problem, ProblemDocument, ReadErrors},
    settings_audit::describe,
    shapes::{
        SettingDifference, SettingReport, SettingsChangeReport, SettingsHistory, SettingsReport,
        SettingsRequest,
    },
};

/// The query parameters of every change.
#[derive(utoipa::IntoParams)]
#[into_params(parameter_in = Query)]
struct ChangeOptions {
    /// `true`: validate the change and report its effect, but do not apply it
    preview: Option<bool>,
    /// Refuse the change unless the node is at this revision
    if_revision: Option<u64>,
    /// The reason, for the history
    why: Option<String>,
}

type Changed = (Extension<AuditDetail>, Json<SettingsChangeReport>);

const OPTIONS: [&str; 3] = ["preview", "if_revision", "why"];

/// Lists the settings that can change while this node runs. `/v1/config` lists all keys.
#[utoipa::path(
    get, path = "/v1/settings", tag = "settings", operation_id = "settings_list", security((), ("token" = [])),
    responses((status = 200, body = SettingsReport), ReadErrors),
)]
pub(super) async fn list(
    State(app): State<Arc<App>>,
    uri: Uri,
) -> Result<Json<SettingsReport>, Problem> {
    Params::read(&uri, &[])?;
    let snapshot = app.host.node().settings().snapshot();
    let report = |setting: EffectiveSetting| {
        let key = Some(setting.key.path()).filter(|key| snapshot.is_live(key))?;
        Some(SettingReport {
            value: snapshot.value(&key),
            origin: setting.origin.to_string(),
            configured: snapshot.configured_value(&key).filter(|_| snapshot.is_overridden(&key)),
            doc: setting.key.doc.to_owned(),
            key,
        })
    };
    Ok(Json(SettingsReport {
        node: app.host.id().name.to_string(),
        revision: snapshot.revision(),
        settings: snapshot.config().effective_settings().into_iter().filter_map(report).collect(),
        needs_restart: SettingDifference::all(&snapshot.needs_restart()),
    }))
}

/// Lists the latest changes of this node's settings, oldest first.
#[utoipa::path(
    get, path = "/v1/settings/history", tag = "settings", operation_id = "settings_history", security((), ("token" = [])),
    responses((status = 200, body = SettingsHistory), ReadErrors),
)]
pub(super) async fn history(
    State(app): State<Arc<App>>,
    uri: Uri,
) -> Result<Json<SettingsHistory>, Problem> {
    Params::read(&uri, &[])?;
    let revisions =
        app.host.node().settings().snapshot().history().iter().map(Into::into).collect();
    Ok(Json(SettingsHistory { node: app.host.id().name.to_string(), revisions }))
}

/// Sets or removes overrides on this node, all or none.
///
/// An override takes precedence over the file, the environment and the flags, and survives a
/// restart. Other nodes are not affected.
#[utoipa::path(
    post, path = "/v1/settings", tag = "settings", operation_id = "settings_change", security(("token" = [])),
    params(ChangeOptions), request_body = SettingsRequest,
    responses(
        (status = 200, body = SettingsChangeReport),
        (status = 409, description = "A key needs a restart, or the revision does not match", body = ProblemDocument, content_type = "application/problem+json"),
        ReadErrors,
    ),
)]
pub(super) async fn change(
    State(app): State<Arc<App>>,
    Extension(caller): Extension<Identity>,
    uri: Uri,
    body: JsonObject,
) -> Result<Changed, Problem> {
    let params = Params::read(&uri, &OPTIONS)?;
    let request: SettingsRequest = body.read("{\"values\": {KEY: VALUE or null}}")?;
    let values = request.values.into_iter().map(|(key, value)| match value {
        Value::Null => (key, None),
        Value::String(text) => (key, Some(text)),
        other => (key, Some(other.to_string())),
    });
    apply(&app, &caller, &params, Change::edit(values)).await
}

/// Restores the values that this node had at an earlier revision.
///
/// The rollback is a new revision. A value that a reload has changed is restored as an override.
#[utoipa::path(
    post, path = "/v1/settings/rollback", tag = "settings", operation_id = "settings_rollback", security(("token" = [])),
    params(("to" = Option<u64>, Query, description = "The revision to restore; by default the latest change is undone"), ChangeOptions),
    responses(
        (status = 200, body = SettingsChangeReport),
        (status = 409, description = "The history is empty, or the revision does not match", body = ProblemDocument, content_type = "application/problem+json"),
        ReadErrors,
    ),
)]
pub(super) async fn rollback(
    State(app): State<Arc<App>>,
    Extension(caller): Extension<Identity>,
    uri: Uri,
) -> Result<Changed, Problem> {
    let params = Params::read(&uri, &[&OPTIONS[..], &["to"]].concat())?;
    apply(&app, &caller, &params, Change::rollback(params.number("to", &(0..=u64::MAX))?)).await
}

/// Reads this node's configuration file again, as SIGHUP does, and applies its live keys.
///
/// An invalid file changes nothing.
#[utoipa::path(
    post, path = "/v1/settings/reload", tag = "settings", operation_id = "settings_reload", security(("token" = [])),
    params(ChangeOptions),
    responses(
        (status = 200, body = SettingsChangeReport),
        (status = 409, description = "The node cannot reload, or the revision does not match", body = ProblemDocument, content_type = "application/problem+json"),
        ReadErrors,
    ),
)]
pub(super) async fn reload(
    State(app): State<Arc<App>>,
    Extension(caller): Extension<Identity>,
    uri: Uri,
) -> Result<Changed, Problem> {
    apply(&app, &caller, &Params::read(&uri, &OPTIONS)?, Change::reload()).await
}

async fn apply(
    app: &App,
    caller: &Identity,
    params: &Params,
    change: Change,
) -> Result<Changed, Problem> {
    let options = ChangeOptions {
        preview: params.flag("preview")?,
        if_revision: params.number("if_revision", &(0..=u64::MAX))?,
        why: params.get("why").map(str::to_owned),
    };
    let is_preview = options.preview == Some(true);
    let mut change = change.by(caller.who()).because(options.why.unwrap_or_default());
    if let Some(revision) = options.if_revision {
        change = change.if_revision(revision);
    }
    if is_preview {
        change = change.preview();
    }
    let report = app.host.node().settings().change(change).await.map_err(|it| refused(&it))?;
    let detail = if is_preview { "preview".to_owned() } else { describe(&report) };
    let report = SettingsChangeReport {
        node: app.host.id().name.to_string(),
        revision: report.revision,
        is_preview,
        changes: SettingDifference::all(&report.changes),
        needs_restart: SettingDifference::all(&report.needs_restart),
        overridden: SettingDifference::all(&report.overridden),
    };
    Ok((Extension(AuditDetail(detail)), Json(report)))
}

fn refused(error: &SettingsError) -> Problem {
    let (status, code) = match error {
        SettingsError::NeedsRestart(_) => (StatusCode::CONFLICT, "needs_restart"),
        SettingsError::Conflict { .. } => (StatusCode::CONFLICT, "revision_mismatch"),
        SettingsError::NoHistory => (StatusCode::CONFLICT, "no_history"),
        SettingsError::NoSource => (StatusCode::CONFLICT, "cannot_reload"),
        SettingsError::NoSuchRevision { .. } => (StatusCode::NOT_FOUND, "no_such_revision"),
        SettingsError::NotStored(_) => (StatusCode::SERVICE_UNAVAILABLE, "not_stored"),
        _ => (StatusCode::UNPROCESSABLE_ENTITY, "bad_input"),
    };
    Problem::new(status, code, "The settings were not changed", error.to_string())
        .with_outcome(error.outcome(), &error.advice())
}
