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

    #[cfg(feature = "cells")]
    let exported =
        if is_cell(node) && !entries.is_empty() { Some(exported(node).await) } else { None };
    #[cfg(not(feature = "cells"))]
    let exported = None::<Vec<String>>;
    let (flags, is_merged) =
        (node.flags().clone(), node.host().restoring().is_merged(super::contents::FLAGS));
    let write = move |_: &ReplicaSet, entry: &ExportedEntry| {
        flags.import(entry, exported.as_deref(), is_merged)
    };
    crdts::import(write, node, node.flags().set(), entries, Replace::None, report).await
}

/// Returns the starts of the names of the flags that the cell exports.
#[cfg(feature = "cells")]
async fn exported(node: &Node) -> Vec<String> {
    let prefix = |name: &str| {
        let rest = name.strip_prefix("flags")?;
        Some(rest.strip_prefix(':').unwrap_or(rest).to_owned())
    };
    match node.cells().status().await {
        Ok(status) => status.exports.iter().filter_map(|it| prefix(&it.name)).collect(),
        // Without a gateway, any flag may be exported.
        Err(_) => vec![String::new()],
    }
}
