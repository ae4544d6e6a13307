//! The `Cargo.toml` of a project.

use std::collections::BTreeSet;

use crate::{Origin, plan::Plan, sources::simulation};

const DEPENDENCIES: [&str; 4] = [
    r#"axum = { version = "0.8", default-features = false, features = ["http1", "tokio"] }"#,
    r#"tokio = { version = "1", features = ["macros", "net", "rt-multi-thread", "sync", "time"] }"#,
    r#"tracing = "0.1""#,
    r#"tracing-subscriber = { version = "0.3", default-features = false, features = ["fmt"] }"#,
];

pub(crate) fn manifest(plan: &Plan, origin: &Origin) -> String {
    let source = |folder: &str| match origin {
        Origin::Checkout(root) => {
            format!("path = {}", toml::Value::from(format!("{root}/{folder}")))
        }
        Origin::Git(url) => format!("git = {}", toml::Value::from(&**url)),
    };
    let (name, server, simulator) =
        (&plan.package, source("crates/purlin-server"), source("crates/purlin-sim"));
    let purlin = source("crates/purlin");
    // The console needs a node with `cluster`, even if that has no other member.
    let features: BTreeSet<_> = plan.advice.features.iter().copied().chain(["cluster"]).collect();
    let features = Vec::from_iter(features);
    let own = plan.data_sets.iter().map(|it| it.example.dependency).filter(|it| !it.is_empty());
    let others: String = own
        .chain(DEPENDENCIES)
        .collect::<BTreeSet<_>>()
        .into_iter()
        .flat_map(|it| [it, "\n"])
        .collect();
    let mut text = format!(
        "[package]\nname = \"{name}\"\nversion = \"0.1.0\"\nedition = \"2024\"\npublish = false\n\n[workspace]\n\n\
         [dependencies]\n# Give these two the same features.\n\
         purlin = {{ {purlin}, default-features = false, features = {features:?} }}\n\
         purlin-server = {{ {server}, default-features = false, features = {features:?} }}\n\
         {others}\n[dev-dependencies]\n"
    );
    if plan.data_sets.iter().any(|it| simulation(plan, it).is_some()) {
        text += &format!("purlin-sim = {{ {simulator} }}\n");
    }
    text + "tempfile = \"3\"
"
}
