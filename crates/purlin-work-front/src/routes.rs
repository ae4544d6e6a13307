//! Connects the routes for jobs, queues and workflows to the node's job service.
//!
//! In a cluster that has never used jobs, an empty engine answers. Only an enqueue or the creation
//! of a queue starts the service.

pub(crate) mod jobs;
mod queues;
mod workflows;

use axum::{
    extract::{FromRequest, Request},
    http::StatusCode,
};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use futures_util::future::BoxFuture;
use purlin_core::Outcome;
use purlin_handler::{
    Context, Module, Problem,
    input::read_body,
    json::{BODY_BYTES_MAX, check_media},
};
use purlin_work::{Work, WorkCapability, WorkError, store::StoreError};
use purlin_work_engine::{Engine, JobId, JobRef, Now, Query, QueryResult, RefusalKind};
use ring::digest;

const IDEMPOTENCY_KEY: &str = "idempotency-key";

pub(super) fn routes() -> Module {
    jobs::routes().merge(queues::routes()).merge(workflows::routes())
}

/// The body of a write, with its `Idempotency-Key`.
#[derive(Debug)]
pub(crate) struct WriteBody {
    /// Empty if the body is only white space.
    pub(crate) text: String,
    /// Digests of the key and of the request. The engine refuses a known key with another request.
    key: Option<String>,
}

impl FromRequest<Context> for WriteBody {
    type Rejection = Problem;

    async fn from_request(request: Request, context: &Context) -> Result<Self, Problem> {
        let (head, body) = request.into_parts();
        check_media(&head.headers)?;
        let body = read_body("the request", body, BODY_BYTES_MAX, context.body_within()).await?;
        crate::nesting::check(&body)?;
        let key = match head.headers.get(IDEMPOTENCY_KEY) {
            Some(key) if key.is_empty() => {
                let detail = "idempotency-key is empty: give a unique text, or omit the header";
                return Err(Problem::bad_input(IDEMPOTENCY_KEY, "", "at least 1 byte", detail));
            }
            key => key.map(|key| {
                let request = [head.uri.path().as_bytes(), b" ", &body].concat();
                format!("{}\n{}", short_digest(key.as_bytes()), short_digest(&request))
            }),
        };
        Ok(Self { text: decode(&body)?, key })
    }
}

impl WriteBody {
    /// Returns the engine's key for this request.
    pub(crate) fn request_key(&self, work: &Work) -> String {
        self.key.clone().unwrap_or_else(|| work.request_key())
    }

    /// Returns the text, or `default` if the body is empty.
    pub(crate) fn text_or<'a>(&'a self, default: &'a str) -> &'a str {
        if self.text.is_empty() { default } else { self.text.trim() }
    }
}

fn short_digest(bytes: &[u8]) -> String {
    STANDARD.encode(&digest::digest(&digest::SHA256, bytes).as_ref()[..15])
}

pub(crate) fn decode(body: &[u8]) -> Result<String, Problem> {
    purlin_core::text::decode(body).map_err(|error| invalid(error.to_string()))
}

/// Returns the job service, unless no member has ever used it.
pub(crate) async fn service_if_used(context: &Context) -> Result<Option<&Work>, Problem> {
    let work = context.host().service::<WorkCapability>().unless_unused().await;
    work.map_err(|error| work_problem(error.into()))
}

/// Answers `query`. The future is boxed, so that it is not compiled into each handler.
pub(crate) fn query(
    context: &Context,
    query: Query,
) -> BoxFuture<'_, Result<QueryResult, Problem>> {
    Box::pin(async move {
        let answer = match service_if_used(context).await? {
            Some(work) => work.query(query).await.map_err(work_problem)?,
            None => Engine::default().query(Now::default(), &query),
        };
        answer.into_result().map_err(|refusal| work_problem(WorkError::Refused(refusal)))
    })
}

/// Returns the service and the id of the job that a path names as `ID` or `KIND:KEY`.
pub(crate) async fn locate<'a>(
    context: &'a Context,
    job: &str,
) -> Result<(&'a Work, JobId), Problem> {
    let id = match job.split_once(':') {
        Some((kind, key)) => {
            let job = JobRef::Key { kind: kind.to_owned(), key: key.to_owned() };
            let QueryResult::Job(it) = query(context, Query::Job(job)).await? else {
                return unexpected();
            };
            it.job.id
        }
        None => job.parse().map_err(|_not_a_number| {
            let detail = format!("a job is named by its number or as KIND:KEY, not {job:?}");
            Problem::bad_input("id", job, "a number or KIND:KEY", detail)
        })?,
    };
    let work = service_if_used(context).await?;
    Ok((work.ok_or_else(|| not_found(format!("job {id} does not exist")))?, id))
}

/// 422: the body is invalid. The document does not repeat it, because arguments may be secret.
pub(crate) fn invalid(detail: String) -> Problem {
    work_problem(WorkError::Invalid(detail))
}

pub(crate) fn not_found(detail: String) -> Problem {
    work_problem(WorkError::Refused(RefusalKind::NotFound.with(detail)))
}

/// Fails because the store's reply does not belong to the request.
pub(crate) fn unexpected<T>() -> Result<T, Problem> {
    let detail = "the job store sent a reply of the wrong type";
    Err(work_problem(WorkError::Store(StoreError::Unknown(detail.to_owned()))))
}

/// Converts an error to a problem document.
#[must_use]
pub fn work_problem(error: WorkError) -> Problem {
    let refusal = match &error {
        WorkError::Refused(refusal) => Some(refusal.kind),
        WorkError::Invalid(_) | WorkError::Store(StoreError::TooLarge(_)) => {
            Some(RefusalKind::Invalid)
        }
        _ => None,
    };
    let (status, code, title) = match refusal {
        Some(RefusalKind::Invalid) => {
            (StatusCode::UNPROCESSABLE_ENTITY, "bad_input", "Invalid input")
        }
        Some(RefusalKind::NotFound) => (StatusCode::NOT_FOUND, "absent", "Not found"),
        Some(RefusalKind::Full) => {
            (StatusCode::INSUFFICIENT_STORAGE, "over_quota", "Quota exceeded")
        }
        Some(_) => (StatusCode::CONFLICT, "wrong_state", "The state does not allow this"),
        None if error.outcome() == Outcome::Unknown => {
            let title = "The request timed out with an unknown outcome";
            (StatusCode::GATEWAY_TIMEOUT, "unknown", title)
        }
        None => {
            let title = "The job store is unavailable";
            (StatusCode::SERVICE_UNAVAILABLE, "jobs_unavailable", title)
        }
    };
    Problem::new(status, code, title, error.to_string())
        .with_outcome(error.outcome(), &error.advice())
}
