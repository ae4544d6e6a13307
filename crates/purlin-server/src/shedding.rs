//! Sheds HTTP requests while the node answers slowly.

use std::time::Duration;

use axum::{
    body::HttpBody as _,
    extract::Request,
    http::StatusCode,
    response::{IntoResponse as _, Response},
};
use purlin::guard::{Completion, Guard, Guards, Permit, Policy, Priority, Refusal, Shedding};
use purlin_core::{Advice, Outcome};
use purlin_endpoint::Traffic;
use purlin_route::Problem;

/// The latency above which the concurrency limit falls (not measured).
const LATENCY_TARGET: Duration = Duration::from_secs(1);
/// Fewer concurrent requests are never shed, however slow the node is.
const LIMIT_MIN: u32 = 256;

/// Returns the guard of the HTTP API. A service can register its own under this name first.
pub(crate) fn http_guard(guards: &Guards, connections_max: usize) -> Guard {
    // Critical requests may use twice the limit, so the connections run out before they are shed.
    let max = u32::try_from(connections_max).unwrap_or(u32::MAX).max(LIMIT_MIN);
    let shedding = Shedding::above(LATENCY_TARGET).between(LIMIT_MIN.max(max / 2 + 1), max);
    guards.register_or_unlisted("purlin.http", Policy::new().shedding(shedding))
}

/// Runs `handler` if `guard` admits the request, and responds with 503 otherwise. The permit ends
/// with the response head, so an event stream holds none.
pub(crate) async fn run<F: Future<Output = Response>>(
    guard: &Guard,
    traffic: Traffic,
    request: Request,
    handler: impl FnOnce(Request) -> F,
) -> Response {
    let permit = match admit(guard, traffic, &request) {
        Ok(permit) => permit,
        Err(refusal) => return overloaded(&refusal).into_response(),
    };
    let response = handler(request).await;
    if let Some(permit) = permit {
        let is_failure = response.status().is_server_error();
        permit.finish(if is_failure { Completion::Failure } else { Completion::Success });
    }
    response
}

/// Returns no permit for a request whose duration does not measure load: administration,
/// monitoring, long polls and streamed uploads.
fn admit(guard: &Guard, traffic: Traffic, request: &Request) -> Result<Option<Permit>, Refusal> {
    if traffic.is_critical() {
        return guard.priority(Priority::Critical).check_limits().map(|()| None);
    }
    let mut params = request.uri().query().unwrap_or_default().split('&');
    let is_long_poll =
        params.any(|param| param.strip_prefix("wait_ms=").is_some_and(|ms| ms != "0"));
    if is_long_poll || request.body().size_hint().exact().is_none() {
        return guard.check_limits().map(|()| None);
    }
    guard.admit().map(Some)
}

fn overloaded(refusal: &Refusal) -> Problem {
    Problem::new(StatusCode::SERVICE_UNAVAILABLE, "overloaded", "Overloaded", refusal.to_string())
        .with_outcome(Outcome::NotDone, &Advice::RetryElsewhere(None))
}

#[cfg(test)]
mod tests {
    use axum::body::Body;
    use purlin_api::{cluster, jobs, kv, locks, operate};
    use purlin_endpoint::Endpoint as _;
    use purlin_process::Processes;

    use super::*;

    fn request(uri: &str) -> Request {
        Request::post(uri).body(Body::empty()).unwrap()
    }

    fn default_guard() -> Guard {
        http_guard(Processes::for_tests().guards(), 1_024)
    }

    #[tokio::test]
    async fn an_overloaded_node_still_answers_health_metrics_and_administration() {
        let guard = default_guard();
        (0..100).for_each(|_| guard.admit().unwrap().finish(Completion::Late));
        let running: Vec<_> = std::iter::from_fn(|| guard.admit().ok()).collect();
        assert_eq!(running.len(), 513);
        for (endpoint, status) in [
            (kv::List::DECLARATION, 503),
            (operate::CheckLive::DECLARATION, 200),
            (operate::GetMetrics::DECLARATION, 200),
            (locks::Renew::DECLARATION, 200),
            (cluster::Drain::DECLARATION, 200),
            (jobs::Enqueue::DECLARATION, 503),
            (jobs::Cancel::DECLARATION, 200),
        ] {
            let response =
                run(&guard, endpoint.traffic, request("/"), async |_| Response::default());
            assert_eq!(response.await.status(), status, "{}", endpoint.path);
        }
    }

    #[test]
    fn a_long_poll_holds_no_permit() {
        let holds_permit =
            |uri| admit(&default_guard(), Traffic::Application, &request(uri)).unwrap().is_some();
        assert!(!holds_permit("/v1/locks/a?ttl_ms=1000&wait_ms=5000"));
        assert!(holds_permit("/v1/locks/a?wait_ms=0"));
    }
}
