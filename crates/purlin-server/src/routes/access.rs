//! Routes for issued tokens and the audit log.

use std::sync::Arc;

use axum::{Extension, Json, extract::State};
use purlin_access::{
    Digest, GRANTS_MAX, Grant, Permissions, Role, Service,
    token::{self, Purpose, Record},
};
use purlin_api::access as api;
use purlin_core::WallTime;
use purlin_route::{
    JsonObject, Params, Problem, build,
    caller::Credential as _,
    input::{Path, node_name},
    problem::absent,
};
use ring::rand::SystemRandom;

use crate::{
    access::{AuditDetail, Identity, StoredToken, TokenState},
    app::App,
    join::issuer::{cannot_issue, join_text},
    routes::Routes,
    shapes::{AuditLogPage, TokenCreated, TokenReport, TokenRequest, TokenRevoked, TokensReport},
};

const HOUR_MS: u64 = 60 * 60 * 1_000;
const LIFETIME_MS_MAX: u64 = 10 * 366 * 24 * HOUR_MS;
const JOIN_LIFETIME_MS_MAX: u64 = 7 * 24 * HOUR_MS;
const NAME_BYTES_MAX: usize = 64;
/// The greatest size limit of a token. A node holds the whole body of such a request in memory.
const BODY_BYTES_MAX: u64 = 16 << 20;
/// The value of `role` for a join token.
const JOIN: &str = "join";

type Audited<T> = (Extension<AuditDetail>, Json<T>);

pub(super) fn routes() -> Routes {
    Routes::new()
        .serve::<api::ListTokens, _>(list)
        .serve::<api::CreateToken, _>(create)
        .serve::<api::RevokeToken, _>(revoke)
        .serve::<api::ReadAuditLog, _>(audit)
}

async fn list(State(app): State<Arc<App>>) -> Result<Json<TokensReport>, Problem> {
    let tokens = app.authenticator.tokens.list()?.into_iter().map(report).collect();
    Ok(Json(build!(TokensReport { tokens })))
}

async fn create(
    State(app): State<Arc<App>>,
    Extension(identity): Extension<Identity>,

    body: JsonObject,
) -> Result<Audited<TokenCreated>, Problem> {
    let request: TokenRequest = body.read("an object with name and role")?;
    let id = token::new_id(random());
    let (secret, purpose, lifetime_ms) = match request.role.trim().eq_ignore_ascii_case(JOIN) {
        true => join_token(&app, &id, &request).await?,
        false => bearer_token(&id, &request)?,
    };
    let created_at = app.host.wall();
    let expires_at = lifetime_ms.map(|ms| WallTime::from_millis(created_at.as_millis() + ms));
    let record =
        Record { name: request.name, created_at, created_by: identity.who(), expires_at, purpose };
    let unconfirmed = app.authenticator.tokens.create(&id, &record).await?;
    let token = report(StoredToken { id, record: Some(record), state: TokenState::Active });
    Ok((audit_detail(&token), Json(build!(TokenCreated { secret, token, unconfirmed }))))
}

async fn revoke(
    State(app): State<Arc<App>>,
    Path(id): Path<String>,
) -> Result<Audited<TokenRevoked>, Problem> {
    let tokens = &app.authenticator.tokens;
    // Any other text may be a secret.
    let shown = if token::is_id(&id) { id.as_str() } else { "..." };
    let find = || tokens.get(&id)?.ok_or_else(|| absent("token", shown));
    find()?;
    let unconfirmed = tokens.revoke(&id).await?;
    let token = report(find()?);
    Ok((audit_detail(&token), Json(build!(TokenRevoked { token, unconfirmed }))))
}

async fn audit(State(app): State<Arc<App>>, params: Params) -> Result<Json<AuditLogPage>, Problem> {
    let cursor = params.number("after", &(0..=u64::MAX))?;
    app.audit.page(cursor).await.map(Json)
}

/// The text of a new token, its purpose and its lifetime in milliseconds.
type NewToken = (String, Purpose, Option<u64>);

fn bearer_token(id: &str, request: &TokenRequest) -> Result<NewToken, Problem> {
    let &TokenRequest { ref name, expires_in_ms, rate_max, body_bytes_max, .. } = request;
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.@".contains(&byte);
    if !(1..=NAME_BYTES_MAX).contains(&name.len()) || !name.bytes().all(is_allowed) {
        return Err(invalid("name", name, "1 to 64 letters, digits, -, _, . and @"));
    }
    // `Role` is exhaustive, and each of its roles includes the one before.
    let backup = [Service::Backup.as_str().to_owned()];
    let is_backup = request.role.trim().eq_ignore_ascii_case(&backup[0]);
    if is_backup && !request.grants.is_empty() {
        return Err(invalid("grants", &request.grants[0], "none with the role backup"));
    }
    let role =
        Role::parse(&request.role).or_else(|| is_backup.then_some(Role::Administer)).ok_or_else(
            || invalid("role", &request.role, "read, operate, administer, backup or join"),
        )?;
    if request.grants.len() > GRANTS_MAX {
        let count = request.grants.len().to_string();
        return Err(invalid("grants", &count, &format!("at most {GRANTS_MAX}")));
    }
    let grant = |text: &String| {
        text.parse::<Grant>().map_err(|error| {
            Problem::bad_input("grants", text, "SERVICE or SERVICE:PREFIX", error.to_string())
        })
    };
    let grants = if is_backup { &backup[..] } else { &request.grants }
        .iter()
        .map(grant)
        .collect::<Result<_, _>>()?;
    check_range("expires_in_ms", expires_in_ms, LIFETIME_MS_MAX)?;
    check_range("rate_max", rate_max.map(u64::from), u32::MAX.into())?;
    check_range("body_bytes_max", body_bytes_max.map(u64::from), BODY_BYTES_MAX)?;
    let secret = token::bearer_text(id, random());
    let (digest, permissions) = (Digest::of(secret.as_bytes()), Permissions { role, grants });
    Ok((secret, Purpose::Bearer { digest, permissions, rate_max, body_bytes_max }, expires_in_ms))
}

async fn join_token(app: &App, id: &str, request: &TokenRequest) -> Result<NewToken, Problem> {
    node_name("name", &request.name)?;
    if !request.grants.is_empty() || request.rate_max.or(request.body_bytes_max).is_some() {
        let detail = "a join token takes no grants and no limits";
        return Err(Problem::bad_input("role", JOIN, "name and expires_in_ms", detail));
    }
    check_range("expires_in_ms", request.expires_in_ms, JOIN_LIFETIME_MS_MAX)?;
    if !app.authenticator.tokens.is_durable()? {
        return Err(cannot_issue("it has no data dir in which to record the use of a join token"));
    }
    let purpose = Purpose::Join { issuer: app.host.id().name.to_string() };
    let secret = join_text(app.host.node(), id).await?;
    Ok((secret, purpose, request.expires_in_ms.or(Some(HOUR_MS))))
}

fn check_range(field: &str, value: Option<u64>, max: u64) -> Result<(), Problem> {
    match value.filter(|value| !(1..=max).contains(value)) {
        Some(value) => Err(invalid(field, &value.to_string(), &format!("from 1 to {max}"))),
        None => Ok(()),
    }
}

fn invalid(field: &str, value: &str, bound: &str) -> Problem {
    let value = token::redact(value);
    Problem::bad_input(field, &value, bound, format!("{field} must be {bound}, not {value:.120?}"))
}

fn random<const N: usize>() -> [u8; N] {
    use ring::rand::SecureRandom as _;
    let mut bytes = [0; N];
    SystemRandom::new().fill(&mut bytes).expect("the node's TLS already needed random bytes");
    bytes
}

fn report(StoredToken { id, record, state }: StoredToken) -> TokenReport {
    let report =
        build!(TokenReport { id, state: state.as_str().to_owned(), ..TokenReport::default() });
    let Some(Record { name, created_at, created_by, expires_at, purpose }) = record else {
        return report;
    };
    let (created_at_ms, expires_at_ms) =
        (created_at.as_millis(), expires_at.map(WallTime::as_millis));
    let report = build!(TokenReport { name, created_at_ms, created_by, expires_at_ms, ..report });
    match purpose {
        Purpose::Join { issuer } => {
            build!(TokenReport { role: JOIN.to_owned(), issuer: Some(issuer), ..report })
        }
        Purpose::Bearer { permissions, rate_max, body_bytes_max, .. } => build!(TokenReport {
            role: permissions.role.as_str().to_owned(),
            grants: permissions.grants.iter().map(ToString::to_string).collect(),
            rate_max,
            body_bytes_max,
            ..report
        }),
    }
}

fn audit_detail(
    TokenReport { id, name, role, grants, .. }: &TokenReport,
) -> Extension<AuditDetail> {
    let text = format!("token:{name}:{id} {role} {}", grants.join(" "));
    Extension(AuditDetail(text.trim_end().to_owned()))
}
