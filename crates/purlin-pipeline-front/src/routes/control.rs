//! Applies an operator's commands to a pipeline.

use axum::{Json, http::StatusCode};
use purlin_api::pipelines::{self as api, PipelineApplied};
use purlin_handler::{Module, Problem, build};
use purlin_pipeline::{Applied, Overrides, PipelineError, RateLimit};

use super::{PipelineRequest, problem, unanswered};

type Reply = Result<Json<PipelineApplied>, Problem>;

pub(super) fn routes() -> Module {
    Module::new()
        .serve::<api::Pause, _>(pause)
        .serve::<api::Resume, _>(resume)
        .serve::<api::SetLimits, _>(set_limits)
        .serve::<api::ResetLimits, _>(reset_limits)
        .serve::<api::Skip, _>(skip)
        .serve::<api::Rewind, _>(rewind)
        .serve::<api::Remove, _>(remove)
}

async fn pause(request: PipelineRequest) -> Reply {
    reply(Box::pin(request.pipeline.pause()).await)
}

async fn resume(request: PipelineRequest) -> Reply {
    reply(Box::pin(request.pipeline.resume()).await)
}

async fn set_limits(request: PipelineRequest) -> Reply {
    let overrides = build!(Overrides {
        at_once: request.params.number("at_once", &(1..=u32::MAX))?.map(|it| it as usize),
        rate: request.params.get("rate").map(parse_rate).transpose()?,
    });
    if overrides == Overrides::default() {
        return Err(Problem::bad_input("query", "", "at_once, rate", "set at_once, rate or both"));
    }
    reply(Box::pin(request.pipeline.set_limits(overrides)).await)
}

fn parse_rate(text: &str) -> Result<RateLimit, Problem> {
    if text == "unlimited" {
        return Ok(RateLimit::Unlimited);
    }
    let per_second = text.strip_suffix("/s").unwrap_or(text).parse().ok();
    per_second.map(RateLimit::PerSecond).ok_or_else(|| {
        let bound = "a whole number per second, such as 100/s, or unlimited";
        Problem::bad_input("rate", text, bound, format!("rate must be {bound}, not {text:.100?}"))
    })
}

async fn reset_limits(request: PipelineRequest) -> Reply {
    reply(Box::pin(request.pipeline.reset_limits()).await)
}

async fn skip(PipelineRequest { pipeline, params }: PipelineRequest) -> Reply {
    reply(Box::pin(pipeline.skip(params.get("partition"), params.get("position"))).await)
}

async fn rewind(request: PipelineRequest) -> Reply {
    let (partition, position) = (request.required("partition")?, request.required("position")?);
    reply(Box::pin(request.pipeline.rewind(partition, position)).await)
}

async fn remove(request: PipelineRequest) -> Result<StatusCode, Problem> {
    Box::pin(request.pipeline.remove()).await.map_err(problem)?;
    Ok(StatusCode::NO_CONTENT)
}

fn reply(result: Result<Applied, PipelineError>) -> Reply {
    let Applied { nodes, messages, unanswered: absent, .. } = result.map_err(problem)?;
    Ok(Json(build!(PipelineApplied { nodes, messages, unanswered: unanswered(absent) })))
}
