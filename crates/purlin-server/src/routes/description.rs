//! The OpenAPI document.

use purlin_api::ProblemDocument;
use purlin_endpoint::openapi::Document;
use purlin_route::Describe;
use serde_json::{Value, json};

const INTRODUCTION: &str = "One node of a Purlin cluster: membership, publish and subscribe, replicated state, flags, jobs, workflows, introspection.\n\n\
    Every error is a problem document (RFC 9457) whose `outcome` says whether anything may have been done. \
    Streams are Server-Sent Events; each ends with an `end` event that says why. \
    The last name in a path may hold slashes as they are or as %2F; other names hold them as %2F.\n\n\
    With the query parameter `on_member=NAME`, this node checks the token and runs the request on that member. \
    The token is not passed on. Health checks, joins and the console's files are never relayed.\n\n\
    Reads on loopback are open to callers that address the node by a loopback name or its own; writes on \
    loopback must also have no foreign Origin; from elsewhere both need the bearer token. Administrative \
    requests always need it: drains, backups, programs, children, changes to jobs, membership changes, review answers and chaos experiments.";

const LICENSE: &str = "Apache-2.0 OR MIT";
const TOKEN: &str =
    "The admin token, a token of `purlin token create`, or a JWT of the OIDC provider";

/// The description of a server's endpoints. It is built for each request, to keep idle nodes small.
#[derive(Debug)]
pub(crate) struct Description(Vec<Describe>);

impl Description {
    pub(super) fn new(parts: Vec<Describe>) -> Self {
        Self(parts)
    }

    pub(crate) fn to_json(&self) -> Value {
        let Document { paths, schemas, .. } = self.document();
        let mut json = json!({
            "openapi": "3.1.0",
            "info": {
                "title": "Purlin node",
                "description": INTRODUCTION,
                "license": { "name": LICENSE, "identifier": LICENSE },
                "version": env!("CARGO_PKG_VERSION"),
            },
            "components": {
                "securitySchemes": {
                    "token": { "type": "http", "scheme": "bearer", "description": TOKEN },
                },
            },
        });
        json["paths"] = paths.into();
        json["components"]["schemas"] = schemas.into();
        json
    }

    pub(super) fn assert_no_conflicts(&self) {
        let names = self.document().conflicts;
        assert!(
            names.is_empty(),
            "two schemas are named {names:?}: rename one with #[schema(as = NAME)]"
        );
    }

    fn document(&self) -> Document {
        let mut document = Document::default();
        document.add_schema::<ProblemDocument>();
        self.0.iter().for_each(|describe| describe(&mut document));
        document
    }
}
