//! The tasks by which commands and console pages are grouped.

/// The heading under which the help lists a command, and the console's navigation a page.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum Group {
    /// Nodes, their placement in zones and regions, and their configuration.
    Cluster,
    /// What runs on the nodes, how it is found, and the messages between its parts.
    Processes,
    /// Everything that stores a user's values or records.
    Data,
    /// Durable processing in the background.
    Work,
    /// Tokens, certificates and the audit log.
    Security,
    /// Recommendations, checks and diagnostics.
    Advice,
}
