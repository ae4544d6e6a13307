//! Copies and restores flags. Those of a cell must not undo the later changes of other cells.

use purlin::Node;
use purlin_replica::{ExportedEntry, ReplicaSet};

#[cfg_attr(not(feature = "cells"), expect(unused_variables, reason = "the node is no cell"))]
pub(super) fn export(node: &Node, may_have_dots: bool) -> Vec<ExportedEntry> {
    #[cfg(feature = "cells")]
    if may_have_dots && is_cell(node) {
        return node.flags().export_in_cell();
    }
    crate::host::flags(node).map(ReplicaSet::export).unwrap_or_default()
}

#[cfg(feature = "cells")]
fn is_cell(node: &Node) -> bool {
    node.host().settings().is_set("cells.name")
}

#[cfg(feature = "flags")]
pub(super) async fn import(
    node: &Node,
    entries: Vec<ExportedEntry>,
    report: &mut super::format::RestoreReport,
) -> Result<(), purlin_route::Problem> {
    use super::crdts::{self, Replace};

    let set = node.flags().set();
    #[cfg(feature = "cells")]
    if is_cell(node) && !entries.is_empty() {
        let prefix = |name: &str| {
            let rest = name.strip_prefix("flags")?;
            Some(rest.strip_prefix(':').unwrap_or(rest).to_owned())
        };
        let exported: Vec<String> = match node.cells().status().await {
            Ok(status) => status.exports.iter().filter_map(|it| prefix(&it.name)).collect(),
            // Without a gateway, any flag may be exported.
            Err(_) => vec![String::new()],
        };
        let flags = node.flags().clone();
        let write =
            move |_: &ReplicaSet, entry: &ExportedEntry| flags.import_in_cell(entry, &exported);
        return crdts::import(write, node, set, entries, Replace::None, report).await;
    }
    crdts::import(ReplicaSet::import, node, set, entries, Replace::None, report).await
}
