//! Routes to add and remove nodes.

use std::{sync::Arc, time::Duration};

use axum::{
    Extension, Json,
    body::Body,
    extract::{FromRequest, Request, State},
    http::StatusCode,
    response::{IntoResponse as _, Response},
};
use purlin_api::cluster as api;
use purlin_cluster::ForgetError;
use purlin_route::{
    JsonObject, Problem, build,
    input::{Path, node_name, read_body},
};

use crate::{
    access::AuditDetail,
    app::App,
    endpoints, groups,
    join::{
        JoinReply, JoinRequest,
        credential::Credential,
        issuer::{Issuer, cannot_issue},
    },
    routes::Routes,
    shapes::ForgottenReport,
};

/// How long the other members have to confirm that they forgot a node.
const CONFIRM_WITHIN: Duration = Duration::from_secs(5);
/// The size limit of a join request. It is small because the body is parsed before authentication.
const JOIN_BYTES_MAX: usize = 4096;

pub(super) fn routes() -> Routes {
    Routes::new()
        .serve::<endpoints::Join, _>(join)
        .serve::<api::Forget, _>(forget)
        .with_extension(Issuer::default())
}

async fn join(
    State(app): State<Arc<App>>,
    Extension(issuer): Extension<Issuer>,

    request: Request,
) -> Result<Response, Problem> {
    let (head, body) = request.into_parts();
    let body = read_body("the request", body, JOIN_BYTES_MAX, app.context.body_within()).await?;
    let request = Request::from_parts(head.clone(), Body::from(body));
    let body = <JsonObject as FromRequest<Arc<App>>>::from_request(request, &app).await?;
    let request: JoinRequest = body.read("name, public_key and proof")?;
    let credential = Credential::of(&app, &request).await?;
    let act = Some(app.audit.act(credential.who(), &head));
    if let Err(problem) = credential.check(&request) {
        app.audit.record_refusal(act, &problem).await;
        return Err(problem);
    }
    let admitting = async { admit(&app, issuer, &request, &credential).await.into_response() };
    Ok(app.audit.record(act, Box::pin(admitting)).await)
}

async fn admit(
    app: &App,
    issuer: Issuer,
    request: &JoinRequest,
    credential: &Credential,
) -> Result<(Extension<AuditDetail>, Json<JoinReply>), Problem> {
    let name = credential.node_name().or(request.name.as_deref());
    let name = name.map(|name| node_name("name", name)).transpose()?;
    let node = app.host.node().clone();
    let grant = tokio::task::spawn_blocking(move || issuer.grant(&node, name));
    let mut grant = grant.await.map_err(cannot_issue)??;
    if credential.token.is_join_token() {
        grant.token_file = app.authenticator.admin.as_ref().map(|it| it.current().hashed_file());
    }
    let reply = request.seal(&credential.token, &grant).map_err(cannot_issue)?;
    // This comes last, so that a refused request does not use up its token.
    credential.consume(app).await?;
    tracing::info!(node = grant.name, "issued a certificate to a joining node");
    Ok((Extension(AuditDetail(format!("issued a certificate for {}", grant.name))), Json(reply)))
}

async fn forget(
    State(app): State<Arc<App>>,
    Path(node): Path<String>,
) -> Result<Json<ForgottenReport>, Problem> {
    const TITLE: &str = "The member cannot be forgotten";
    let name = node_name("node", &node)?;
    if let Some(group) = groups::groups_of(app.host.node(), &name).await.first() {
        let detail = format!("{name} is still a member of group {}: retire it first", group.name);
        return Err(Problem::new(StatusCode::CONFLICT, "not_retired", TITLE, detail));
    }
    let forgotten = app.host.node().rpc().forget(&name, CONFIRM_WITHIN).await;
    if matches!(forgotten, Ok(_) | Err(ForgetError::NoMember(_))) {
        let was_named = app.host.node().host().forget_in_restore(name.as_str()).await;
        if was_named.map_err(crate::backup::state::not_recorded)? && forgotten.is_err() {
            return Ok(Json(ForgottenReport::default()));
        }
    }
    let report = forgotten.map_err(|error| {
        let (status, code) = match error {
            ForgetError::NoMember(_) => (StatusCode::NOT_FOUND, "no_member"),
            ForgetError::NotDown { .. } => (StatusCode::CONFLICT, "not_down"),
            _ => (StatusCode::SERVICE_UNAVAILABLE, "left"),
        };
        Problem::new(status, code, TITLE, error.to_string())
    })?;
    let unconfirmed = report.unconfirmed.into_iter();
    Ok(Json(build!(ForgottenReport {
        confirmed: report.confirmed.iter().map(ToString::to_string).collect(),
        unconfirmed: unconfirmed.map(|(name, reason)| (name.to_string(), reason)).collect(),
    })))
}
