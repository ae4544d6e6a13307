//! A current problem of a service.

/// A current problem, for `GET /v1/alarms`, `purlin status` and the console.
///
/// By default an alarm concerns the node that raises it, and every member lists it.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Alarm {
    /// A stable word in snake case.
    pub code: &'static str,
    /// Whether requests are refused or a component is not running. Otherwise it is a warning.
    pub is_error: bool,
    /// The cause, the effect and the remedy, in one sentence.
    pub text: String,
    /// Whether every member derives the same alarm, so that it is not collected from the others.
    pub is_cluster_wide: bool,
    /// The member that a cluster-wide alarm concerns, if any.
    pub member: Option<String>,
}

impl Alarm {
    /// Creates an alarm for a problem that will refuse requests unless an operator acts.
    #[must_use]
    pub fn warning(code: &'static str, text: impl Into<String>) -> Self {
        Self { code, is_error: false, text: text.into(), is_cluster_wide: false, member: None }
    }

    /// Creates an alarm for a problem that refuses requests or stops a component now.
    #[must_use]
    pub fn error(code: &'static str, text: impl Into<String>) -> Self {
        Self { is_error: true, ..Self::warning(code, text) }
    }

    /// Marks an alarm that comes from replicated state, so that it is listed once.
    #[must_use]
    pub fn cluster_wide(self, member: Option<String>) -> Self {
        Self { is_cluster_wide: true, member, ..self }
    }
}
