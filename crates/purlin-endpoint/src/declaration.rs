//! The facts about an endpoint, and the check of them at compile time.

use crate::{Access, Audit, GrantRule, Target, Traffic};

/// An endpoint. A value holds the arguments of one call. Implement it with [`endpoints!`](crate::endpoints).
pub trait Endpoint {
    /// The method, path, parameters and rules.
    const DECLARATION: &'static Declaration;
    /// The request's body: a type of [`content`](crate::content).
    type Body;
    /// The body of a successful response: a type of [`content`](crate::content).
    type Response;

    /// Returns the path, query and headers of this call.
    fn into_target(self) -> Target;
}

/// An HTTP method. A `GET` endpoint also serves `HEAD`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum Method {
    /// A read, which a client may repeat and send to several nodes.
    GET,
    /// A write of the value at the path.
    PUT,
    /// Any other write or action.
    POST,
    /// A removal.
    DELETE,
}

impl Method {
    /// Returns the name in upper case.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::GET => "GET",
            Self::PUT => "PUT",
            Self::POST => "POST",
            Self::DELETE => "DELETE",
        }
    }
}

/// Error statuses, each with its cause.
pub type Errors = &'static [(u16, &'static str)];

/// Everything about an endpoint except the types of its bodies.
///
/// Only [`endpoints!`](crate::endpoints) may create one: later releases add fields.
#[derive(Debug)]
pub struct Declaration {
    /// The method.
    pub method: Method,
    /// The path, with each parameter as `{name}`. Metrics and spans use it as the route's name.
    pub path: &'static str,
    /// The OpenAPI operation id. It is unique in a server.
    pub id: &'static str,
    /// The OpenAPI tag, by which generated clients group their methods.
    pub tag: &'static str,
    /// The doc comment.
    pub doc: &'static str,
    /// Who may call the endpoint.
    pub access: Access,
    /// What a token with grants needs.
    pub grant: GrantRule,
    /// How requests are limited, shed and traced.
    pub traffic: Traffic,
    /// Which requests the audit log records.
    pub audit: Audit,
    /// The parameters in the path, in the query and in headers, in this order.
    pub parameters: &'static [Parameter],
    /// Whether unknown query parameters are ignored instead of refused.
    pub ignores_query: bool,
    /// The description of the request's body. It may be empty.
    pub body_doc: &'static str,
    /// The statuses of success with their descriptions. The first is the usual one.
    pub successes: &'static [(u16, &'static str)],
    /// The errors besides those of the access check. A later entry replaces an earlier one.
    pub errors: &'static [Errors],
}

/// A parameter of an endpoint. Only [`endpoints!`](crate::endpoints) may create one.
#[derive(Debug)]
pub struct Parameter {
    /// The name in the path, query or header.
    pub name: &'static str,
    /// The doc comment.
    pub doc: &'static str,
    /// Where the parameter is.
    pub kind: ParameterKind,
}

/// Where a request has a parameter.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum ParameterKind {
    /// One segment of the path. A slash in the value is written `%2F`.
    Segment,
    /// The last parameter of the path, which may contain slashes. Fixed segments may follow it.
    Rest,
    /// The query.
    Query {
        /// The JSON schema of the value.
        schema: &'static str,
        /// Whether a request must have the parameter.
        is_required: bool,
        /// Whether the parameter may occur several times.
        is_list: bool,
    },
    /// An optional header.
    Header,
}

impl Parameter {
    /// Creates a parameter that is named after an identifier, which may be raw, as `r#type` is.
    #[doc(hidden)]
    #[must_use]
    pub const fn new(name: &'static str, doc: &'static str, kind: ParameterKind) -> Self {
        let name = if let [b'r', b'#', ..] = name.as_bytes() { name.split_at(2).1 } else { name };
        Self { name, doc, kind }
    }

    /// Whether the parameter is a part of the path.
    #[must_use]
    pub const fn is_in_path(&self) -> bool {
        matches!(self.kind, ParameterKind::Segment | ParameterKind::Rest)
    }
}

impl Declaration {
    /// Returns the value of the path parameter `name` in a request's `path`, still percent-encoded.
    ///
    /// Returns `None` if there is no such parameter, or if `path` does not end as this endpoint's does.
    #[must_use]
    pub fn argument<'a>(&self, name: &str, path: &'a str) -> Option<&'a str> {
        let is_named =
            |it: &str| it.strip_prefix('{').and_then(|it| it.strip_suffix('}')) == Some(name);
        let position = self.path.split('/').position(is_named)?;
        match self.rest() {
            Some((rest, ending)) if rest == name => {
                path.splitn(position + 1, '/').nth(position)?.strip_suffix(ending)
            }
            _ => path.split('/').nth(position),
        }
    }

    /// Returns the name of the parameter that may contain slashes, and the part of the path after it.
    #[must_use]
    pub fn rest(&self) -> Option<(&'static str, &'static str)> {
        let rest = self.parameters.iter().find(|it| it.kind == ParameterKind::Rest)?;
        Some((rest.name, self.path.rsplit_once('}')?.1))
    }

    /// Panics if the declaration contradicts itself. In a constant, that is a compile error.
    #[doc(hidden)]
    pub const fn check(&self) {
        match self.access {
            Access::Open => assert!(
                matches!((self.grant, self.audit), (GrantRule::Any, Audit::Never)),
                "an open endpoint has no known caller: use GrantRule::Any and Audit::Never"
            ),
            Access::Read => assert!(
                matches!(self.method, Method::GET),
                "Access::Read does not check the Origin header: use Access::Write"
            ),
            Access::TokenBy(name, _) => self.require(name, true),
            Access::Write(_) | Access::Token(_) => {}
        }
        self.check_path();
        self.check_grant(self.grant);
    }

    const fn check_path(&self) {
        assert!(matches!(self.path.as_bytes(), [b'/', ..]), "a path starts with /");
        let (mut rest, mut count) = (self.path.as_bytes(), 0);
        while let [first, after @ ..] = rest {
            rest = after;
            if *first != b'{' {
                continue;
            }
            assert!(count < self.parameters.len(), "`path` must list each {{name}} of the path");
            let name = self.parameters[count].name.as_bytes();
            assert!(
                self.parameters[count].is_in_path()
                    && starts_with(rest, name)
                    && matches!(rest.split_at(name.len()).1, [b'}'] | [b'}', b'/', ..]),
                "`path` must list each {{name}} of the path, in order"
            );
            assert!(
                count == 0 || !matches!(self.parameters[count - 1].kind, ParameterKind::Rest),
                "only the last parameter of a path may be Rest"
            );
            count += 1;
        }
        assert!(
            count == self.parameters.len() || !self.parameters[count].is_in_path(),
            "`path` lists a parameter that the path does not have"
        );
    }

    const fn check_grant(&self, rule: GrantRule) {
        match rule {
            GrantRule::Path(_, name)
            | GrantRule::Topics(name)
            | GrantRule::ModulePath(_, name)
            | GrantRule::By(name, _) => self.require(name, true),
            GrantRule::Query(_, name) => self.require(name, false),
            GrantRule::All(mut rules) => {
                assert!(!rules.is_empty(), "GrantRule::All needs a rule");
                while let [first, others @ ..] = rules {
                    self.check_grant(*first);
                    rules = others;
                }
            }
            GrantRule::Any
            | GrantRule::Unrestricted
            | GrantRule::Whole(_)
            | GrantRule::Body(_)
            | GrantRule::Module(_) => {}
        }
    }

    const fn require(&self, name: &str, is_in_path: bool) {
        let mut parameters = self.parameters;
        while let [first, others @ ..] = parameters {
            let is_in_query = matches!(first.kind, ParameterKind::Query { .. });
            if first.name.len() == name.len()
                && starts_with(first.name.as_bytes(), name.as_bytes())
                && if is_in_path { first.is_in_path() } else { is_in_query }
            {
                return;
            }
            parameters = others;
        }
        panic!("a rule names a parameter that the endpoint does not declare");
    }
}

const fn starts_with(text: &[u8], prefix: &[u8]) -> bool {
    match (text, prefix) {
        (_, []) => true,
        ([a, text @ ..], [b, prefix @ ..]) => *a == *b && starts_with(text, prefix),
        ([], _) => false,
    }
}
