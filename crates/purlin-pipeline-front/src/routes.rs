//! Connects the routes under `/v1/pipelines` to the node's pipelines.

mod audit;
mod control;
mod letters;
mod status;

use axum::{
    extract::FromRequestParts,
    http::{StatusCode, request::Parts},
};
use purlin_api::pipelines::{PipelineConnector, PipelineCounts, PipelineUnanswered};
use purlin_handler::{Context, Module, Params, Problem, build};
use purlin_pipeline::{
    Counts, Description, PipelineError, PipelineHandle, PipelinesCapability, Unanswered,
};
use serde::Serialize;

pub(super) fn routes() -> Module {
    status::routes().merge(audit::routes()).merge(control::routes()).merge(letters::routes())
}

/// A request whose path names a pipeline. The server has checked the grant for that name.
struct PipelineRequest {
    pipeline: PipelineHandle,
    params: Params,
}

impl FromRequestParts<Context> for PipelineRequest {
    type Rejection = Problem;

    async fn from_request_parts(parts: &mut Parts, context: &Context) -> Result<Self, Problem> {
        let params = Params::from_request_parts(parts, context).await?;
        Ok(Self {
            pipeline: context
                .host()
                .service::<PipelinesCapability>()
                .pipelines()
                .get(&params.path("name")?),
            params,
        })
    }
}

impl PipelineRequest {
    fn required(&self, name: &str) -> Result<&str, Problem> {
        let detail = || format!("the query parameter {name} is required");
        self.params.get(name).ok_or_else(|| Problem::bad_input(name, "", "a value", detail()))
    }
}

#[expect(clippy::needless_pass_by_value, reason = "it is the argument of `map_err`")]
fn problem(error: PipelineError) -> Problem {
    let conflict = |code, title| (StatusCode::CONFLICT, code, title);
    let (status, code, title) = match error {
        PipelineError::Invalid(_) => {
            (StatusCode::UNPROCESSABLE_ENTITY, "bad_input", "Invalid input")
        }
        PipelineError::NotFound(_) => (StatusCode::NOT_FOUND, "absent", "Not found"),
        PipelineError::Conflict(_) => conflict("wrong_state", "The state does not allow this"),
        PipelineError::ReplayFailed(_) => conflict("replay_failed", "The message has failed again"),
        PipelineError::Full(_) => {
            (StatusCode::INSUFFICIENT_STORAGE, "over_quota", "Quota exceeded")
        }
        PipelineError::Unknown(_) => (
            StatusCode::GATEWAY_TIMEOUT,
            "unknown",
            "The request timed out with an unknown outcome",
        ),
        _ => (
            StatusCode::SERVICE_UNAVAILABLE,
            "pipelines_unavailable",
            "The pipelines are unavailable",
        ),
    };
    Problem::new(status, code, title, error.to_string())
        .with_outcome(error.outcome(), &error.advice())
}

/// Returns the serialized name of a variant without fields.
fn word(variant: impl Serialize) -> String {
    serde_json::json!(variant).as_str().unwrap_or_default().to_owned()
}

fn connector(description: Description) -> PipelineConnector {
    let Description { kind, target, acknowledgement, .. } = description;
    build!(PipelineConnector { kind, target, acknowledgement })
}

fn counts(counts: Counts) -> PipelineCounts {
    let Counts { read, done, filtered, dead, repeated, .. } = counts;
    build!(PipelineCounts { read, done, filtered, dead, repeated })
}

fn unanswered(members: Vec<Unanswered>) -> Vec<PipelineUnanswered> {
    let each = members.into_iter();
    each.map(|Unanswered { node, error, .. }| build!(PipelineUnanswered { node, error })).collect()
}
