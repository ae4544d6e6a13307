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

use crate::{access::Access, problem::Problem};

/// The latency above which the concurrency limit falls (not measured).
const LATENCY_TARGET: Duration = Duration::from_secs(1);
/// Fewer concurrent requests are never shed, however slow the node is.
const LIMIT_MIN: u32 = 256;

/// The routes that show the node's health. They are shed last, like administration.
const MONITORING: [&str; 10] = [
    "/v1/health/live",
    "/v1/health/ready",
    "/metrics",
    "/v1/node",
    "/v1/members",
    "/v1/alarms",
    "/v1/activity",
    "/v1/detectors",
    "/v1/guards",
    "/v1/settings",
];

/// The routes that need the token but carry application traffic. They are shed like other writes.
pub(crate) const JOB_TRAFFIC: [&str; 2] = ["/v1/jobs", "/v1/workflows/{id}/signals/{name}"];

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
    template: &str,
    access: Access,
    request: Request,
    handler: impl FnOnce(Request) -> F,
) -> Response {
    let permit = match admit(guard, template, access, &request) {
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
fn admit(
    guard: &Guard,
    template: &str,
    access: Access,
    request: &Request,
) -> Result<Option<Permit>, Refusal> {
    if is_critical(template, access) {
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

/// Whether the route is refused last, and is exempt from the request rate.
pub(crate) fn is_critical(template: &str, access: Access) -> bool {
    // A shed renewal would cost the client its lease.
    (matches!(access, Access::Admin) && !JOB_TRAFFIC.contains(&template))
        || MONITORING.contains(&template)
        || template.ends_with("/renew")
}

fn overloaded(refusal: &Refusal) -> Problem {
    Problem::new(StatusCode::SERVICE_UNAVAILABLE, "overloaded", "Overloaded", refusal.to_string())
        .with_outcome(Outcome::NotDone, &Advice::RetryElsewhere(None))
}

#[cfg(test)]
mod tests {
    use axum::body::Body;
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
        for (path, access, status) in [
            ("/v1/kv", Access::Read, 503),
            ("/v1/health/live", Access::Open, 200),
            ("/metrics", Access::Read, 200),
            ("/v1/locks/a/renew", Access::Write, 200),
            ("/v1/drain", Access::Admin, 200),
            ("/v1/jobs", Access::Admin, 503),
            ("/v1/jobs/cancel", Access::Admin, 200),
        ] {
            let response = run(&guard, path, access, request(path), async |_| Response::default());
            assert_eq!(response.await.status(), status, "{path}");
        }
    }

    #[test]
    fn a_long_poll_holds_no_permit() {
        let holds_permit = |uri| {
            admit(&default_guard(), "/v1/locks/{name}", Access::Write, &request(uri))
                .unwrap()
                .is_some()
        };
        assert!(!holds_permit("/v1/locks/a?ttl_ms=1000&wait_ms=5000"));
        assert!(holds_permit("/v1/locks/a?wait_ms=0"));
    }
}
