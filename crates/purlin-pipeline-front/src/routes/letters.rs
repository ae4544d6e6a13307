//! Lists, replays and deletes dead letters.

use axum::{Json, body::Bytes, http::StatusCode};
use purlin_api::{
    pipelines::{
        self as api, DeadLetterContent, DeadLetterHeader, DeadLetterPage, DeadLetterReport,
        DeadLettersDeleted, DeadLettersReplayed,
    },
    text_or_base64,
};
use purlin_handler::{Module, Problem, build};
use purlin_pipeline::{Letter, LetterContent, Replayed};

use super::{PipelineRequest, problem};

const PAGE_MAX: usize = 100;

pub(super) fn routes() -> Module {
    Module::new()
        .serve::<api::ListDeadLetters, _>(list)
        .serve::<api::GetDeadLetter, _>(get)
        .serve::<api::DeleteDeadLetter, _>(delete)
        .serve::<api::DeleteDeadLetters, _>(delete_all)
        .serve::<api::Replay, _>(replay)
        .serve::<api::ReplayPage, _>(replay_page)
}

impl PipelineRequest {
    fn letter_id(&self) -> Result<u64, Problem> {
        let text = self.params.path("id")?;
        let detail = || format!("the id of a dead letter is a number, not {text:.100?}");
        text.parse().ok().ok_or_else(|| Problem::bad_input("id", &text, "a number", detail()))
    }

    fn cursor(&self) -> Result<Option<u64>, Problem> {
        self.params.number("after", &(0..=u64::MAX))
    }
}

async fn list(request: PipelineRequest) -> Result<Json<DeadLetterPage>, Problem> {
    let limit = request.params.number("limit", &(1..=PAGE_MAX))?.unwrap_or(PAGE_MAX);
    let page = Box::pin(request.pipeline.dead_letters(request.cursor()?, limit));
    let page = page.await.map_err(problem)?;
    Ok(Json(build!(DeadLetterPage {
        dead_letters: page.letters.into_iter().map(report).collect(),
        next: page.next.map(|id| id.to_string()),
        total: page.total,
    })))
}

async fn get(request: PipelineRequest) -> Result<Json<DeadLetterContent>, Problem> {
    let content = Box::pin(request.pipeline.dead_letter(request.letter_id()?));
    let LetterContent { letter, payload, key, message_id, headers, .. } =
        content.await.map_err(problem)?;
    let (payload, payload_base64) = text_or_base64(&payload);
    let (key, key_base64) = key.map(|key| text_or_base64(&key)).unwrap_or_default();
    let header = |(name, value): (String, Bytes)| {
        let (value, value_base64) = text_or_base64(&value);
        build!(DeadLetterHeader { name, value, value_base64 })
    };
    Ok(Json(build!(DeadLetterContent {
        letter: report(letter),
        payload,
        payload_base64,
        key,
        key_base64,
        message_id,
        headers: headers.into_iter().map(header).collect(),
    })))
}

async fn delete(request: PipelineRequest) -> Result<StatusCode, Problem> {
    Box::pin(request.pipeline.delete_dead_letter(request.letter_id()?)).await.map_err(problem)?;
    Ok(StatusCode::NO_CONTENT)
}

async fn delete_all(request: PipelineRequest) -> Result<Json<DeadLettersDeleted>, Problem> {
    // A script whose variable for the id is empty must not delete every letter.
    if request.params.flag("all")? != Some(true) {
        return Err(Problem::bad_input("all", "", "true", "name a dead letter, or pass all=true"));
    }
    let deleted = Box::pin(request.pipeline.delete_dead_letters()).await.map_err(problem)?;
    Ok(Json(build!(DeadLettersDeleted { deleted })))
}

async fn replay(request: PipelineRequest) -> Result<StatusCode, Problem> {
    Box::pin(request.pipeline.replay(request.letter_id()?)).await.map_err(problem)?;
    Ok(StatusCode::NO_CONTENT)
}

async fn replay_page(request: PipelineRequest) -> Result<Json<DeadLettersReplayed>, Problem> {
    let Replayed { done, not_done, unknown, error, next, .. } =
        Box::pin(request.pipeline.replay_page(request.cursor()?)).await.map_err(problem)?;
    let next = next.map(|id| id.to_string());
    Ok(Json(build!(DeadLettersReplayed { done, not_done, unknown, error, next })))
}

fn report(letter: Letter) -> DeadLetterReport {
    let Letter { id, node, partition, position, lane, step, error, preview, .. } = letter;
    build!(DeadLetterReport {
        id,
        stored_at_ms: letter.stored_at.as_millis(),
        node,
        partition,
        position,
        lane,
        step,
        error,
        bytes: letter.size as u64,
        preview,
        whole: letter.is_whole,
    })
}
