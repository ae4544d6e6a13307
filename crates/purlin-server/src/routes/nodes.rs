//! Routes to add and remove nodes.

use std::{sync::Arc, time::Duration};

use axum::{
    Extension, Json,
    body::Body,
    extract::{FromRequest, Request, State},
    http::{StatusCode, Uri},
    response::{IntoResponse as _, Response},
};
use purlin_cluster::ForgetError;

use super::raft::{manage_problem, node_name};
use crate::{
    access::AuditDetail,
    app::App,
    input::{Params, Path, read_body},
    join::{
        JoinReply, JoinRequest,
        credential::Credential,
        issuer::{Issuer, cannot_issue},
    },
    json::JsonObject,
    problem::{GroupErrors, Problem, ProblemDocument},
    removal,
    shapes::{ForgottenReport, RetireReport},
};

/// How long the other members have to confirm that they forgot a node.
const CONFIRM_WITHIN: Duration = Duration::from_secs(5);
/// The size limit of a join request. It is small because the body is parsed before authentication.
const JOIN_BYTES_MAX: usize = 4096;

/// Issues a certificate, the gossip keys, seeds and settings to a new node. `purlin join` calls it.
///
/// The body proves knowledge of the admin token or a join token, so send no `Authorization` header.
/// Only the sender can decrypt the response. This node needs `tls.ca_dir`.
#[utoipa::path(
    post, path = "/v1/join", tag = "cluster",
    request_body = JoinRequest,
    responses(
        (status = 200, body = JoinReply),
        (status = 401, description = "The token is wrong, or the join token has ended or is for another node", body = ProblemDocument, content_type = "application/problem+json"),
        (status = 409, description = "`name_taken` or `cannot_issue`", body = ProblemDocument, content_type = "application/problem+json"),
        (status = 413, description = "The body exceeds 4 KiB", body = ProblemDocument, content_type = "application/problem+json"),
        (status = 422, description = "The request is invalid", body = ProblemDocument, content_type = "application/problem+json"),
    ),
)]
pub(super) async fn join(
    State(app): State<Arc<App>>,
    Extension(issuer): Extension<Issuer>,
    uri: Uri,
    request: Request,
) -> Result<Response, Problem> {
    let (head, body) = request.into_parts();
    let body = read_body("the request", body, JOIN_BYTES_MAX, app.limits.body_within()).await?;
    let request = Request::from_parts(head.clone(), Body::from(body));
    let body = <JsonObject as FromRequest<Arc<App>>>::from_request(request, &app).await?;
    Params::read(&uri, &[])?;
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

/// Removes a member from its Raft groups. Other nodes take over its votes where possible.
///
/// The member may be alive or down. Each group needs a majority. Safe to repeat.
#[utoipa::path(
    post, path = "/v1/members/{node}/retire", tag = "cluster", security(("token" = [])),
    params(("node" = String, Path, description = "A member's name")),
    responses((status = 200, body = RetireReport), GroupErrors),
)]
pub(super) async fn retire(
    State(app): State<Arc<App>>,
    Path(node): Path<String>,
    uri: Uri,
) -> Result<Json<RetireReport>, Problem> {
    Params::read(&uri, &[])?;
    let retired = removal::retire(&app.host, &node_name("node", &node)?).await;
    retired.map(Json).map_err(|(error, outcome)| {
        let advice = error.advice();
        manage_problem(error).with_outcome(outcome, &advice)
    })
}

/// Removes a member that is down or has left from every node's member list. Retire it first.
///
/// Its certificate stays valid, so the node joins again if it is restarted.
#[utoipa::path(
    post, path = "/v1/members/{node}/forget", tag = "cluster", security(("token" = [])),
    params(("node" = String, Path, description = "A member's name")),
    responses(
        (status = 200, body = ForgottenReport),
        (status = 401, description = "The token is missing or wrong", body = ProblemDocument, content_type = "application/problem+json"),
        (status = 404, description = "`no_member`: this node lists no such member", body = ProblemDocument, content_type = "application/problem+json"),
        (status = 409, description = "`not_down` or `not_retired`", body = ProblemDocument, content_type = "application/problem+json"),
        (status = 422, description = "The name is invalid", body = ProblemDocument, content_type = "application/problem+json"),
        (status = 503, description = "This node is stopping", body = ProblemDocument, content_type = "application/problem+json"),
    ),
)]
pub(super) async fn forget(
    State(app): State<Arc<App>>,
    Path(node): Path<String>,
    uri: Uri,
) -> Result<Json<ForgottenReport>, Problem> {
    const TITLE: &str = "The member cannot be forgotten";
    Params::read(&uri, &[])?;
    let name = node_name("node", &node)?;
    if let Some(group) = removal::groups_of(&app.host, &name).await.first() {
        let detail = format!("{name} is still a member of group {}: retire it first", group.name);
        return Err(Problem::new(StatusCode::CONFLICT, "not_retired", TITLE, detail));
    }
    let report = app.host.node().rpc().forget(&name, CONFIRM_WITHIN).await.map_err(|error| {
        let (status, code) = match error {
            ForgetError::NoMember(_) => (StatusCode::NOT_FOUND, "no_member"),
            ForgetError::NotDown { .. } => (StatusCode::CONFLICT, "not_down"),
            _ => (StatusCode::SERVICE_UNAVAILABLE, "left"),
        };
        Problem::new(status, code, TITLE, error.to_string())
    })?;
    let unconfirmed = report.unconfirmed.into_iter();
    Ok(Json(ForgottenReport {
        confirmed: report.confirmed.iter().map(ToString::to_string).collect(),
        unconfirmed: unconfirmed.map(|(name, reason)| (name.to_string(), reason)).collect(),
    }))
}
