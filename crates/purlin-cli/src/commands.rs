//! The one list of Purlin's own commands. Each front declares everything else in its own crate.

mod backup;
mod cluster;
mod configuration;
mod node;
mod security;
mod support;

use purlin_command::Commands;

use crate::node::Extensions;

/// Within each group, the help lists the commands in this order.
pub(crate) fn built_in(extensions: Extensions) -> Commands {
    let sources = extensions.sources().clone();
    node::commands(extensions)
        .merge(cluster::commands())
        .merge(purlin_programs_front::commands())
        .merge(purlin_supervisor_front::commands())
        .merge(purlin_names_front::commands())
        .merge(purlin_pubsub_front::commands())
        .merge(purlin_coordination_front::commands())
        .merge(purlin_cells_front::commands())
        .merge(purlin_beam_front::commands())
        .merge(purlin_data_front::commands())
        .merge(purlin_cache_front::commands())
        .merge(purlin_flags_front::commands())
        .merge(purlin_tables_front::commands())
        .merge(purlin_events_front::commands())
        .merge(purlin_work_front::commands())
        .merge(purlin_pipeline_front::commands())
        .merge(purlin_review_front::commands())
        .merge(purlin_chaos_front::commands())
        .merge(configuration::commands(sources))
        .merge(backup::commands())
        .merge(security::commands())
        .merge(support::commands())
}
