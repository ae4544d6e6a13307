//! The pages and files that a module adds to the console.

use purlin_api::Group;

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
