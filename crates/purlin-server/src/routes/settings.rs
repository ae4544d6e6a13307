//! Routes that read and change this node's live settings.

use std::sync::Arc;

use axum::{Extension, Json, extract::State, http::StatusCode};
use purlin::{
    config::EffectiveSetting,
    settings::{Change, SettingsError},
};
use purlin_api::settings::{self as api, SettingsRequest};
use purlin_route::{JsonObject, Params, Problem, build, caller::Credential as _};
use serde_json::Value;

use crate::{
    access::{AuditDetail, Identity},
    app::App,
    routes::Routes,
    settings_audit::describe,
    shapes::{
        SettingDifference, SettingReport, SettingsChangeReport, SettingsHistory, SettingsReport,
    },
};

type Changed = (Extension<AuditDetail>, Json<SettingsChangeReport>);

pub(super) fn routes() -> Routes {
    Routes::new()
        .serve::<api::List, _>(list)
        .serve::<api::GetHistory, _>(history)
        .serve::<api::Change, _>(change)
        .serve::<api::Rollback, _>(rollback)
        .serve::<api::Reload, _>(reload)
}

async fn list(State(app): State<Arc<App>>) -> Result<Json<SettingsReport>, Problem> {
    let snapshot = app.host.node().settings().snapshot();
    let report = |setting: EffectiveSetting| {
        let key = Some(setting.key.path()).filter(|key| snapshot.is_live(key))?;
        Some(build!(SettingReport {
            value: snapshot.value(&key),
            origin: setting.origin.to_string(),
            configured: snapshot.configured_value(&key).filter(|_| snapshot.is_overridden(&key)),
            doc: setting.key.doc.to_owned(),
            key,
        }))
    };
    Ok(Json(build!(SettingsReport {
        node: app.host.id().name.to_string(),
        revision: snapshot.revision(),
        settings: snapshot.config().effective_settings().into_iter().filter_map(report).collect(),
        needs_restart: SettingDifference::all(&snapshot.needs_restart()),
    })))
}

async fn history(State(app): State<Arc<App>>) -> Result<Json<SettingsHistory>, Problem> {
    let revisions =
        app.host.node().settings().snapshot().history().iter().map(Into::into).collect();
    Ok(Json(build!(SettingsHistory { node: app.host.id().name.to_string(), revisions })))
}

async fn change(
    State(app): State<Arc<App>>,
    Extension(caller): Extension<Identity>,
    params: Params,
    body: JsonObject,
) -> Result<Changed, Problem> {
    let request: SettingsRequest = body.read("{\"values\": {KEY: VALUE or null}}")?;
    let values = request.values.into_iter().map(|(key, value)| match value {
        Value::Null => (key, None),
        Value::String(text) => (key, Some(text)),
        other => (key, Some(other.to_string())),
    });
    apply(&app, &caller, &params, Change::edit(values)).await
}

async fn rollback(
    State(app): State<Arc<App>>,
    Extension(caller): Extension<Identity>,
    params: Params,
) -> Result<Changed, Problem> {
    apply(&app, &caller, &params, Change::rollback(params.number("to", &(0..=u64::MAX))?)).await
}

async fn reload(
    State(app): State<Arc<App>>,
    Extension(caller): Extension<Identity>,
    params: Params,
) -> Result<Changed, Problem> {
    apply(&app, &caller, &params, Change::reload()).await
}

async fn apply(
    app: &App,
    caller: &Identity,
    params: &Params,
    change: Change,
) -> Result<Changed, Problem> {
    let is_preview = params.flag("preview")? == Some(true);
    let mut change =
        change.by(caller.who()).because(params.get("why").unwrap_or_default().to_owned());
    if let Some(revision) = params.number("if_revision", &(0..=u64::MAX))? {
        change = change.if_revision(revision);
    }
    if is_preview {
        change = change.preview();
    }
    let report = app.host.node().settings().change(change).await.map_err(|it| refused(&it))?;
    let detail = if is_preview { "preview".to_owned() } else { describe(&report) };
    let report = build!(SettingsChangeReport {
        node: app.host.id().name.to_string(),
        revision: report.revision,
        is_preview,
        changes: SettingDifference::all(&report.changes),
        needs_restart: SettingDifference::all(&report.needs_restart),
        overridden: SettingDifference::all(&report.overridden),
    });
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
