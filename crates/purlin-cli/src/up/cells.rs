//! `purlin up --cells`: several local clusters, whose gateways form a federation.
//!
//! Each cell has a cluster directory `DIR/CELL`. The federation's authority is in `DIR/cells-ca`.

use std::{
    path::Path,
    time::{Duration, Instant},
};

use purlin::DevAuthority;
use purlin_api::cells::GetStatus;
use purlin_command::{CommandResult, Failure, Output, files};

use super::{NodePlan, POLL_INTERVAL, READY_WITHIN, layout::Layout};
use crate::args::UpArgs;

/// The names of the cells, which are also their regions.
pub(super) const NAMES: [&str; 9] = ["eu", "us", "ap", "sa", "af", "au", "ca", "in", "me"];
const WAN_MAX: Duration = Duration::from_secs(1);
const ROUND_TRIP_MAX: Duration = Duration::from_millis(200);

/// One of the cells.
pub(super) struct Cell<'a> {
    index: usize,
    /// The nodes of all cells.
    all: &'a [&'a [NodePlan]],
    authority: &'a DevAuthority,
    wan: Duration,
}

/// Prepares the directory of each cell, and returns it with the name of its context.
pub(super) fn prepare(
    dir: &Path,
    plan: &[NodePlan],
    args: &UpArgs,
) -> Result<Vec<(String, Layout)>, Failure> {
    let wan = args.wan.unwrap_or_default();
    if wan > WAN_MAX {
        return Err(Failure::Usage(format!("--wan {wan:?} exceeds limit {WAN_MAX:?}")));
    }
    let authority_dir = dir.join("cells-ca");
    files::private_dir(dir).and_then(|()| files::private_dir(&authority_dir)).map_err(|error| {
        Failure::NotDone(format!("directory {} (--data) is not usable: {error}", dir.display()))
    })?;
    let authority = DevAuthority::in_dir(authority_dir).map_err(Failure::not_done)?;
    let all: Vec<_> = plan.chunks(args.nodes.into()).collect();
    let layout = |(index, nodes): (usize, &&[NodePlan])| {
        let cell = Cell { index, all: &all, authority: &authority, wan };
        Ok((
            cell.name().to_owned(),
            Layout::prepare(&dir.join(cell.name()), nodes, args, Some(&cell))?,
        ))
    };
    all.iter().enumerate().map(layout).collect()
}

impl Cell<'_> {
    pub(super) fn name(&self) -> &'static str {
        NAMES[self.index]
    }

    /// Issues the certificate of a gateway into `dir`, and returns the node's section `[cells]`.
    pub(super) fn prepare(&self, node: &NodePlan, dir: &Path) -> Result<String, Failure> {
        let list =
            |items: &mut dyn Iterator<Item = String>| toml::Value::from(items.collect::<Vec<_>>());
        let gateways = self.all[self.index].iter().filter(|it| it.gateway_port.is_some());
        let (name, gateways) = (self.name(), list(&mut gateways.map(|it| it.name.clone())));
        let section = format!("\n[cells]\nname = \"{name}\"\ngateways = {gateways}\n");
        let Some(port) = node.gateway_port else { return Ok(section) };
        let dir = dir.join("gateway");
        files::private_dir(&dir).map_err(Failure::not_done)?;
        self.authority
            .store_for(&format!("{name}--{}", node.name), dir)
            .map_err(Failure::not_done)?;
        let others =
            self.all.iter().flat_map(|nodes| nodes.iter().take(2)).filter(|it| *it != node);
        let seeds =
            list(&mut others.filter_map(|it| Some(format!("127.0.0.1:{}", it.gateway_port?))));
        let voters = NAMES.iter().zip(self.all).take(3);
        let voters = list(&mut voters.map(|(cell, nodes)| format!("{cell}--{}", nodes[0].name)));
        let (wan, round_trip_max) =
            (self.wan.as_millis(), ROUND_TRIP_MAX.max(self.wan * 2).as_millis());
        Ok(format!(
            "{section}\
bind = \"127.0.0.1:{port}\"
seeds = {seeds}
voters = {voters}
ca = \"../../cells-ca/ca.pem\"
cert = \"gateway/node.pem\"
key = \"gateway/node.key\"
gossip_key_file = \"../../cells-ca/gossip.key\"
round_trip_max = \"{round_trip_max}ms\"
added_round_trip = \"{wan}ms\"
"
        ))
    }
}

/// Waits until each cell reaches all others.
pub(super) async fn until_joined(
    layouts: &[(String, Layout)],
    output: &mut Output,
) -> CommandResult {
    let deadline = Instant::now() + READY_WITHIN;
    for (name, layout) in layouts {
        let client = layout.client()?;
        while !client.call(GetStatus::new(), ()).await.is_ok_and(|status| {
            status.global_leader.is_some()
                && status.cells.iter().filter(|it| it.reachable).count() >= layouts.len()
        }) {
            if Instant::now() >= deadline {
                output.note(&format!("{name} does not reach all cells yet: see `purlin cells ls`"));
                return Ok(());
            }
            tokio::time::sleep(POLL_INTERVAL * 4).await;
        }
    }
    Ok(())
}
