//! Health checks, metrics, the API description and the console's files.

mod bodies;

use purlin_endpoint::{
    Access, Audit, GrantRule, Service, Traffic,
    content::{Data, Empty, Json, Media, Text, Untyped},
    endpoints,
};

pub use self::bodies::*;

/// The media type of a web page.
#[derive(Debug)]
pub enum Html {}

impl Media for Html {
    const TYPES: &'static [&'static str] = &["text/html"];
}

endpoints! {
    /// Checks liveness. Restart the process if it does not respond.
    ///
    /// The check does not depend on the cluster: a partitioned node is still live.
    CheckLive = GET "/v1/health/live" {
        id: "operate_live" in "operate",
        access: Access::Open,
        grant: GrantRule::Any,
        traffic: Traffic::Probe,
        audit: Audit::Never,
        ignores_query: true,
        response: 200 Json<HealthReport>,
        errors: [],
    }

    /// Checks readiness for new work. Responds with 503 if the node is draining, has left or is
    /// stopping, if no majority of the group `main` acknowledges a leader within 1.5 s, if the disk is
    /// full, if it has not regained one of its votes, if it is still copying replicated data, or if one of
    /// its Raft groups has stopped locally or is far behind.
    CheckReady = GET "/v1/health/ready" {
        id: "ready" in "operate",
        access: Access::Open,
        grant: GrantRule::Any,
        traffic: Traffic::Probe,
        audit: Audit::Never,
        ignores_query: true,
        response: 200 Json<HealthReport>,
        errors: [&[(503, "Service Unavailable")]],
    }

    /// Returns all metrics of the process in the Prometheus text format.
    GetMetrics = GET "/metrics" {
        id: "metrics" in "operate",
        access: Access::Read,
        grant: GrantRule::Whole(Service::Metrics),
        traffic: Traffic::Scrape,
        audit: Audit::Never,
        ignores_query: true,
        response: 200 Data<Text>,
        errors: [&[(501, "The program exports its metrics elsewhere")]],
    }

    /// Returns this OpenAPI description.
    GetOpenApi = GET "/openapi.json" {
        id: "openapi" in "operate",
        access: Access::Read,
        grant: GrantRule::Any,
        traffic: Traffic::File,
        audit: Audit::Never,
        ignores_query: true,
        response: 200 Untyped = "An OpenAPI 3.1 document",
        errors: [],
    }

    /// Returns the web console's page.
    GetConsole = GET "/" {
        id: "console" in "console",
        access: Access::Open,
        grant: GrantRule::Any,
        traffic: Traffic::File,
        audit: Audit::Never,
        ignores_query: true,
        response: 200 Data<Html>,
        errors: [],
    }

    /// Returns a static file of the web console.
    GetConsoleFile = GET "/console/{file}" {
        id: "asset" in "console",
        access: Access::Open,
        grant: GrantRule::Any,
        traffic: Traffic::File,
        audit: Audit::Never,
        path: {
            /// File name
            file: Segment,
        },
        ignores_query: true,
        response: 200 Empty = "A style sheet, module or image",
        also: [(304, "The browser's copy is current")],
        errors: [&[(404, "Not found")]],
    }
}
