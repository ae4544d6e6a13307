//! Starts hosts as the cells of one federation.

use std::net::SocketAddr;

use purlin::{Node, NodeBuilder, cells::CellsCapability};

use super::{World, hosts::authority};
use crate::{Failure, ms};

const GATEWAY_PORT: u16 = 7500;
const GATEWAYS_MAX: usize = 3;

impl World {
    /// Starts a cluster for each of `cells`, which are names with their hosts, and waits until each reaches the
    /// others. The first three hosts of a cell are its gateways. The first hosts of the first three cells are the
    /// voters of the global group.
    ///
    /// # Errors
    /// As [`World::start`], or the cells did not find each other.
    pub fn start_cells(
        &mut self,
        cells: &[(&str, &[&str])],
        setup: impl Fn(NodeBuilder) -> NodeBuilder + Clone + Send + Sync + 'static,
    ) -> Result<&mut Self, Failure> {
        let voters = cells.iter().take(3).map(|(cell, hosts)| format!("{cell}--{}", hosts[0]));
        let voters = voters.collect::<Vec<_>>().join(",");
        for (cell, hosts) in cells {
            self.start_cell(cell, hosts, &voters, setup.clone())?;
        }
        let count = cells.len();
        for (cell, hosts) in cells {
            let has_joined =
                async move |node: Node| {
                    for _ in 0..200 {
                        if node.cells().status().await.is_ok_and(|it| {
                            it.cells.iter().filter(|it| it.reachable).count() == count
                        }) {
                            return true;
                        }
                        tokio::time::sleep(ms(100)).await;
                    }
                    false
                };
            if !self.on(hosts[0], has_joined)? {
                return Err(self.failure(format!("the cell {cell} does not reach all others")));
            }
        }
        Ok(self)
    }

    /// Starts one more cell, and does not wait for it. `voters` is the value of `cells.voters`.
    ///
    /// # Errors
    /// As [`World::start`].
    pub fn start_cell(
        &mut self,
        cell: &str,
        hosts: &[&str],
        voters: &str,
        setup: impl Fn(NodeBuilder) -> NodeBuilder + Clone + Send + Sync + 'static,
    ) -> Result<&mut Self, Failure> {
        let gateways = &hosts[..hosts.len().min(GATEWAYS_MAX)];
        for (index, host) in hosts.iter().enumerate() {
            let earlier: Vec<_> = hosts[..index].iter().map(|it| self.addr(it)).collect();
            let seeds =
                self.hosts.iter().map(|it| SocketAddr::new(it.addr.ip(), GATEWAY_PORT).to_string());
            let mut keys =
                vec![("cells.name", cell.to_owned()), ("cells.gateways", gateways.join(","))];
            keys.extend([("cluster.name", cell.to_owned()), ("raft.voters", gateways.join(","))]);
            let name = format!("{cell}--{host}").parse().ok().filter(|_| gateways.contains(host));
            if name.is_some() {
                let addr = SocketAddr::new(self.net.lock().next_ip(), GATEWAY_PORT);
                keys.extend([
                    ("cells.bind", addr.to_string()),
                    ("cells.voters", voters.to_owned()),
                ]);
                keys.extend(
                    seeds.reduce(|all, seed| format!("{all},{seed}")).map(|it| ("cells.seeds", it)),
                );
            }
            let setup = setup.clone();
            self.start_with(host, move |node| {
                let node = keys
                    .iter()
                    .fold(node.join(earlier.clone()), |node, (key, value)| node.set(key, value));
                let identities =
                    name.iter().map(|name| authority().identity(name).expect("the name is valid"));
                setup(identities.fold(node, |node, (tls, gossip)| {
                    node.capability(CellsCapability::with_identity(tls, gossip))
                }))
            })?;
        }
        Ok(self)
    }
}
