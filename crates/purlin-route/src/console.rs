//! The pages and files that a module adds to the console.

/// A heading of the console's navigation, in order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum Group {
    /// Nodes, their placement and their configuration.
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

/// A link of the console's navigation.
#[derive(Debug, Clone, Copy)]
#[doc(hidden)]
pub struct Page {
    pub group: Group,
    pub name: &'static str,
    pub title: &'static str,
    pub summary: &'static str,
}

/// The name and the content of a file of the console. No two modules may use the same name.
pub type File = (&'static str, &'static str);

/// Embeds files from the folder `console` of the calling crate, for [`Module::files`](crate::Module::files).
#[macro_export]
macro_rules! console_files {
    ($($name:literal),* $(,)?) => {
        &[$(($name, include_str!(concat!(env!("CARGO_MANIFEST_DIR"), "/console/", $name)))),*]
    };
}
