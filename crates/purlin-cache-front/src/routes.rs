//! Routes for cache values and cache statistics.

use std::time::Duration;

use axum::{
    Json,
    body::Body,
    extract::State,
    http::{HeaderMap, HeaderValue, StatusCode, header},
    response::Response,
};
use base64::{Engine as _, prelude::BASE64_STANDARD as STANDARD};
use purlin_api::caches::{
    self as api, CacheAnswer, CacheReport, CacheWritten, CachesReport, NodeCachesReport,
};
use purlin_cache::{
    CacheCapability, CacheConfig, CacheError, CacheStats, Kind, RawCache, cache::Ttl,
    config::VALUE_BYTES_LIMIT,
};
use purlin_core::Outcome;
use purlin_handler::{
    Context, Module, Params, Problem,
    input::{read_body, refuse_encoded},
};

/// The longest time to live: a year.
const TTL_MS_MAX: u64 = 366 * 24 * 3_600_000;

/// The timeout for members to report their caches.
const REPLY_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) fn routes() -> Module {
    Module::new()
        .serve::<api::List, _>(list)
        .serve::<api::GetStats, _>(stats)
        .serve::<api::Get, _>(get)
        .serve::<api::Put, _>(put)
        .serve::<api::Change, _>(change)
        .serve::<api::Remove, _>(remove)
        .serve::<api::Clear, _>(clear)
}

async fn list(
    State(context): State<Context>,
    params: Params,
) -> Result<Json<CachesReport>, Problem> {
    let all = context.host().service::<CacheCapability>();
    let reports = |stats: Vec<CacheStats>| stats.into_iter().map(CacheReport::from).collect();
    let mut nodes = Vec::new();
    if params.flag("everywhere")?.unwrap_or(false) {
        for (node, end) in all.stats_everywhere(REPLY_TIMEOUT).await {
            let (caches, problem) = match end {
                Ok(stats) => (reports(stats), None),
                Err(error) => (Vec::new(), Some(error.to_string())),
            };
            nodes.push(NodeCachesReport { node: node.name.to_string(), caches, problem });
        }
    }
    Ok(Json(CachesReport { caches: reports(all.stats()), nodes }))
}

async fn stats(
    State(context): State<Context>,
    params: Params,
) -> Result<Json<CacheReport>, Problem> {
    let name = params.path("cache")?;
    let cache = context
        .host()
        .service::<CacheCapability>()
        .get(&name)
        .ok_or_else(|| absent("cache", &name))?;
    Ok(Json(cache.stats().into()))
}

async fn get(State(context): State<Context>, params: Params) -> Result<Response, Problem> {
    let (name, key) = name_and_key(&params)?;
    let cache = context
        .host()
        .service::<CacheCapability>()
        .look_up(&name)
        .map_err(|error| refused(&error))?;
    let value = cache.get(&key).await.map_err(|error| refused(&error))?;
    let value = value.ok_or_else(|| absent("key", &key))?;
    let ttl = cache.ttl(&key).await.map_err(|error| refused(&error))?.flatten();
    let mut response = Response::new(Body::from(value));
    let headers = response.headers_mut();
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/octet-stream"));
    if let Some(left) = ttl {
        let left = u64::try_from(left.as_millis()).unwrap_or(u64::MAX);
        headers.insert("purlin-expires-in-ms", HeaderValue::from(left));
    }
    Ok(response)
}

async fn put(
    State(context): State<Context>,
    params: Params,
    headers: HeaderMap,
    body: Body,
) -> Result<Json<CacheWritten>, Problem> {
    let (name, key) = name_and_key(&params)?;
    let ttl = ttl(&params)?;
    let if_absent = params.flag("if_absent")?.unwrap_or(false);
    let if_present = params.flag("if_present")?.unwrap_or(false);
    if if_absent && if_present {
        let detail = "if_absent and if_present are mutually exclusive".to_owned();
        return Err(Problem::bad_input("if_present", "true", "one of the two conditions", detail));
    }
    let kind = params.get("kind").map(kind).transpose()?;
    let cache = open(&context, &name, kind)?;
    refuse_encoded(&headers)?;
    let within = context.body_within();
    let value = read_body("the value", body, VALUE_BYTES_LIMIT, within).await?;
    let written = if if_absent {
        cache.put_new(&key, value, ttl).await
    } else if if_present {
        cache.replace(&key, value, ttl).await
    } else {
        cache.put(&key, value, ttl).await.map(|()| true)
    };
    Ok(Json(CacheWritten { written: written.map_err(|error| refused(&error))? }))
}

async fn change(
    State(context): State<Context>,
    params: Params,
) -> Result<Json<CacheAnswer>, Problem> {
    let (name, key) = name_and_key(&params)?;
    let ttl = ttl(&params)?;
    let by = params.number("by", &(i64::MIN..=i64::MAX))?.unwrap_or(1);
    let op = op(params.get("op").unwrap_or_default())?;
    let cache = open(&context, &name, None)?;
    let none = CacheAnswer { done: false, value: None, value_base64: None };
    let answer = match op {
        Op::Increment => cache.incr(&key, by, ttl).await.map(|sum| CacheAnswer {
            done: true,
            value: Some(sum.to_string()),
            ..none
        }),
        Op::Touch => cache.touch(&key, ttl).await.map(|done| CacheAnswer { done, ..none }),
        Op::Take => cache.take(&key).await.map(|taken| match taken {
            None => none,
            Some(value) => match String::from_utf8(value.to_vec()) {
                Ok(text) => CacheAnswer { done: true, value: Some(text), ..none },
                Err(_) => {
                    CacheAnswer { done: true, value_base64: Some(STANDARD.encode(&value)), ..none }
                }
            },
        }),
    };
    Ok(Json(answer.map_err(|error| refused(&error))?))
}

#[derive(Debug, Clone, Copy)]
enum Op {
    Increment,
    Take,
    Touch,
}

fn op(text: &str) -> Result<Op, Problem> {
    match text {
        "increment" => Ok(Op::Increment),
        "take" => Ok(Op::Take),
        "touch" => Ok(Op::Touch),
        other => {
            let bound = "increment, take or touch";
            Err(Problem::bad_input(
                "op",
                other,
                bound,
                format!("op must be {bound}, not {other:?}"),
            ))
        }
    }
}

fn ttl(params: &Params) -> Result<Ttl, Problem> {
    let ttl = params.number("ttl_ms", &(1..=TTL_MS_MAX))?;
    Ok(ttl.map_or(Ttl::Usual, |ms| Ttl::For(Duration::from_millis(ms))))
}

fn open(context: &Context, name: &str, wanted: Option<Kind>) -> Result<RawCache, Problem> {
    let caches = context.host().service::<CacheCapability>();
    match (caches.get(name), wanted) {
        (Some(cache), None) => Ok(cache),
        (Some(cache), Some(kind)) if cache.kind() == kind => Ok(cache),
        (Some(_), Some(_)) => Err(refused(&CacheError::Differs(name.to_owned()))),
        (None, wanted) => caches
            .open_for_client(name, CacheConfig::new(wanted.unwrap_or(Kind::Partitioned)))
            .map_err(|error| refused(&error)),
    }
}

async fn remove(
    State(context): State<Context>,
    params: Params,
) -> Result<Json<CacheWritten>, Problem> {
    let (name, key) = name_and_key(&params)?;
    let cache = context
        .host()
        .service::<CacheCapability>()
        .look_up(&name)
        .map_err(|error| refused(&error))?;
    cache.remove(&key).await.map_err(|error| refused(&error))?;
    Ok(Json(CacheWritten { written: true }))
}

async fn clear(
    State(context): State<Context>,
    params: Params,
) -> Result<Json<CacheWritten>, Problem> {
    let name = params.path("cache")?;
    let cache = context
        .host()
        .service::<CacheCapability>()
        .look_up(&name)
        .map_err(|error| refused(&error))?;
    cache.clear().await.map_err(|error| refused(&error))?;
    Ok(Json(CacheWritten { written: true }))
}

fn name_and_key(params: &Params) -> Result<(String, String), Problem> {
    Ok((params.path("cache")?, params.path("key")?))
}

fn kind(text: &str) -> Result<Kind, Problem> {
    match text {
        "local" => Ok(Kind::Local),
        "near" => Ok(Kind::Near),
        "partitioned" => Ok(Kind::Partitioned),
        "replicated" => Ok(Kind::Replicated),
        other => {
            let bound = "local, near, partitioned or replicated";
            Err(Problem::bad_input(
                "kind",
                other,
                bound,
                format!("kind must be {bound}, not {other:?}"),
            ))
        }
    }
}

fn absent(field: &str, name: &str) -> Problem {
    let detail = format!("{field} {name:?} not found");
    let title = "Not found";
    Problem::new(StatusCode::NOT_FOUND, "absent", title, detail).with_field(
        field,
        name,
        "an existing name",
    )
}

fn refused(error: &CacheError) -> Problem {
    let problem = match error {
        CacheError::TooLarge { max, .. } => Problem::too_large("the value", *max),
        CacheError::TooManyCaches { .. } => Problem::new(
            StatusCode::INSUFFICIENT_STORAGE,
            "too_many_caches",
            "Too many caches",
            error.to_string(),
        ),
        CacheError::NotANumber { .. } | CacheError::Overflow { .. } => Problem::new(
            StatusCode::CONFLICT,
            "not_addable",
            "The value cannot be incremented",
            error.to_string(),
        ),
        _ if error.outcome() == Outcome::Unknown => Problem::new(
            StatusCode::SERVICE_UNAVAILABLE,
            "not_on_all_nodes",
            "The write did not reach all replicas",
            error.to_string(),
        ),
        CacheError::State(error @ purlin_replica::StateError::Leaving) => {
            return purlin_handler::replica::refused(error);
        }
        CacheError::Unreachable(_) | CacheError::Clock(_) => Problem::new(
            StatusCode::SERVICE_UNAVAILABLE,
            "unreachable",
            "No replica is reachable",
            error.to_string(),
        ),
        _ => Problem::new(
            StatusCode::UNPROCESSABLE_ENTITY,
            "bad_input",
            "Invalid input",
            error.to_string(),
        ),
    };
    problem.with_outcome(error.outcome(), &error.advice())
}
