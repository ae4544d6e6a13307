//! What a gateway reports: the status, alarms, facts for a review, and gauges.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use futures_util::{StreamExt as _, stream};
use purlin_core::NodeName;
use purlin_host::{
    Alarm,
    measure::{CellFacts, ITEMS_MAX, millis},
};
use tokio::time::Instant;

use super::{GROUP, Gateway, federation::describe, view::failover_advice};
use crate::{
    CellStatus, Status,
    config::cell_of,
    export::CRDT_PREFIX,
    feed::Feeds,
    state::{cell::BYTES_MAX, directory::Phase, duty},
    wire::{self, Inspect, PING, Remote},
};

/// How long a noted problem stays an alarm. It is longer than the pause between two attempts.
const NOTED_FOR: Duration = Duration::from_secs(10);
/// A gateway raises no alarm about others this soon after its start.
const STARTS_WITHIN: Duration = Duration::from_secs(10);
const UNCONFIRMED_MAX: Duration = Duration::from_secs(5);
const LAG_MAX: Duration = Duration::from_secs(15);
const PING_WITHIN: Duration = Duration::from_millis(400);
const CELLS_AT_ONCE: usize = 32;

impl Gateway {
    pub(super) async fn status(&self, feeds: &Feeds) -> Status {
        let cells = self.view.lock().cells.clone();
        let cells =
            stream::iter(cells).map(|(name, it)| self.cell_status(feeds, name, (it.id, it.region)));
        let global = self.federation().ok().map(|it| &it.global);
        Status {
            cell: self.config.name.clone(),
            gateway: self.group.node().to_string(),
            global_leader: global
                .filter(|_| self.is_confirmed())
                .and_then(|it| Some(it.leader()?.to_string())),
            global_voters: self.voters().iter().map(NodeName::to_string).collect(),
            cells: cells.buffered(CELLS_AT_ONCE).collect().await,
            exports: self.state(|state| feeds.status(state)).unwrap_or_default(),
        }
    }

    async fn cell_status(
        &self,
        feeds: &Feeds,
        name: String,
        (id, region): (u64, String),
    ) -> CellStatus {
        let deadline = Instant::now() + self.config.round_trip_max * 5;
        let lags = match name == self.config.name {
            true => Ok(feeds.lags()),
            false => self
                .ask(&name, &Remote::Inspect(Inspect::Lags), deadline)
                .await
                .and_then(|it| wire::decode(&it)),
        };
        let gateways = self.federation().map(|it| it.gateways(&name, Some(id))).unwrap_or_default();
        CellStatus {
            region,
            reachable: lags.is_ok(),
            round_trip_ms: self.round_trip(&name).map(millis),
            gateways: gateways.iter().map(|it| it.name().to_string()).collect(),
            tenants: self.view.lock().homes.values().filter(|home| home.cell == name).count()
                as u64,
            lag_ms: lags.unwrap_or_default(),
            name,
        }
    }

    pub(super) fn is_confirmed(&self) -> bool {
        self.has_read_within(UNCONFIRMED_MAX)
    }

    /// The voters of the global group. A gateway that is no voter has them from the directory.
    pub(super) fn voters(&self) -> Vec<NodeName> {
        let listed = BTreeSet::<NodeName>::from_iter(
            self.view.lock().voters.iter().filter_map(|it| it.parse().ok()),
        );
        let own = self.federation().ok().and_then(|it| {
            let (status, me) = (it.global.status()?, it.global.node());
            // The log of a voter that was replaced while it was down receives no more entries.
            let is_replaced = !listed.is_empty()
                && !listed.contains(me)
                && (status.leader.is_none() || self.global_replica().is_none_or(|it| !it.votes));
            (!is_replaced && !status.voters.is_empty()).then_some(status.voters)
        });
        let known = own.unwrap_or(listed);
        if known.is_empty() { self.config.voters.clone() } else { known }.into_iter().collect()
    }

    pub(crate) async fn alarms(&self) -> Vec<Alarm> {
        let noted = self
            .problems
            .lock()
            .clone()
            .into_iter()
            .filter(|(_, (at, _))| at.elapsed() < NOTED_FOR);
        let mut alarms: Vec<_> = noted.map(|(code, (_, text))| Alarm::error(code, text)).collect();
        alarms.extend(self.restore_alarm());
        if let Some(text) = self
            .federation()
            .ok()
            .and_then(|it| it.rpc.transport().tls().validity().warning(self.clock.wall()))
        {
            alarms.push(Alarm::warning("gateway", format!("cells.cert: {text}")));
        }
        if let Ok(federation) = self.federation() {
            alarms.extend(federation.digests.alarms().into_iter().chain(self.relay_alarm()));
            alarms.extend(
                federation
                    .raft
                    .unusable_groups()
                    .into_iter()
                    .map(|text| Alarm::error("group", text)),
            );
            alarms.extend(
                federation.raft.damaged_log_copy().map(|text| Alarm::warning("disk", text)),
            );
        }
        let has_started = self.started.elapsed() >= STARTS_WITHIN;
        if has_started {
            let (problems, disconnection) =
                tokio::join!(self.gateway_problems(), self.disconnection_alarm());
            let problems =
                problems.into_iter().map(|it| Alarm::error("gateway", it).cluster_wide(None));
            alarms.extend(problems.chain(disconnection));
        }
        let Some(feeds) = self.active() else { return alarms };
        if has_started && !self.is_confirmed() {
            let text = "this cell does not reach a majority of the global group: global keys are unavailable, \
                        and its tenants stop when their leases end";
            alarms.push(Alarm::error("global_unavailable", text));
        }
        let of = |code, texts: Vec<String>| {
            texts.into_iter().take(ITEMS_MAX).map(move |it| Alarm::warning(code, it))
        };
        alarms.extend(of("cell_unreachable", self.unreachable_cells()).filter(|_| has_started));
        alarms.extend(of("export_lag", self.export_problems(&feeds)));
        alarms.extend(of("export_loop", feeds.loops()));
        alarms.extend(self.stale_homes());
        alarms.extend(of("tenant_change", feeds.delayed_changes()));
        alarms.extend(of("tenant_loss", self.losses()));
        alarms
    }

    async fn gateway_problems(&self) -> Vec<String> {
        let (me, listed) = (self.group.node(), &self.config.gateways);
        let pings = listed.iter().filter(|it| *it != me).map(|node| async move {
            let error = self.local.call(node, PING, &(), PING_WITHIN).await.err()?;
            let is_missing = matches!(
                error,
                purlin_cluster::MemberCallError::Call(purlin_net::CallError::NoMethod(_))
            );
            is_missing.then(|| describe(node, &error))
        });
        let mut problems: Vec<_> =
            futures_util::future::join_all(pings).await.into_iter().flatten().collect();
        let voters = self.group.status().map(|it| it.voters).unwrap_or_default();
        let names = listed.iter().map(NodeName::as_str).collect::<Vec<_>>().join(",");
        if self.group.leader().is_none() {
            problems.push(format!(
                "no gateway is active, because the group {GROUP} has no leader among {names}"
            ));
        } else if self.is_leader() && voters != listed.iter().cloned().collect() {
            let view = self.local.cluster().view();
            let is_absent = |node: &&NodeName| !view.get(node).is_some_and(|it| it.is_reachable());
            let advice = match listed.iter().filter(|it| !voters.contains(*it)).find(is_absent) {
                Some(absent) => format!("start {absent}, or replace it in cells.gateways"),
                None => format!(
                    "correct that key on {me}, or run `purlin raft members {GROUP} --voters {names}`"
                ),
            };
            problems.push(format!("the voters of {GROUP} differ from cells.gateways: {advice}"));
        }
        problems
    }

    fn unreachable_cells(&self) -> Vec<String> {
        let cells = self.view.lock().cells.clone();
        let is_gone = |name: &str, id| {
            self.federation().is_ok_and(|federation| {
                let missed = federation.links().missed;
                federation.gateways(name, Some(id)).iter().all(|it| missed.contains(it.name()))
            })
        };
        let gone =
            cells.iter().filter(|(name, it)| **name != self.config.name && is_gone(name, it.id));
        gone.map(|(name, _)| format!("no gateway of the cell {name} is reachable"))
            .chain(self.missing_voters())
            .collect()
    }

    fn missing_voters(&self) -> Vec<String> {
        let Ok(view) = self.federation().map(|it| it.rpc.cluster().view()) else {
            return Vec::new();
        };
        let is_missing = |voter: &NodeName| !view.get(voter).is_some_and(|it| it.is_reachable());
        let advice = "start it, or replace it with `purlin cells voters`";
        let missing = self.voters().into_iter().filter(is_missing);
        missing
            .map(|voter| format!("{voter}, a voter of the global group, is unreachable: {advice}"))
            .collect()
    }

    fn export_problems(&self, feeds: &Feeds) -> Vec<String> {
        let mut problems = Vec::new();
        for export in self.state(|state| feeds.status(state)).unwrap_or_default() {
            let name = &export.name;
            let is_unknown = |cell: &&String| {
                let view = self.view.lock();
                view.is_registered && !view.cells.contains_key(*cell)
            };
            let unknown = export.cells.iter().filter(is_unknown);
            problems.extend(unknown.map(|cell| format!("{name} names {cell}, which is no cell")));
            if export.paused {
                problems.push(format!("the export {name} is paused"));
                continue;
            }
            for import in &export.imports {
                if let Some(seconds) =
                    import.lag_ms.filter(|ms| *ms > millis(LAG_MAX)).map(|ms| ms / 1_000)
                {
                    let why = import
                        .problem
                        .as_deref()
                        .unwrap_or("it is catching up, or its budget there is too small");
                    problems.push(format!("{name} lags {seconds} s behind {}: {why}", import.from));
                }
            }
        }
        let data = self.host.upgrade().and_then(|host| {
            Some(host.started::<purlin_replica::DataCapability>()?.crdt.scan(
                CRDT_PREFIX.as_bytes(),
                None,
                1,
            ))
        });
        problems.extend(data.into_iter().flatten().map(|(key, _)| {
            format!(
                "{:?} is in node.crdt(), which never crosses: use node.cells().crdt()",
                String::from_utf8_lossy(&key)
            )
        }));
        problems
    }

    fn stale_homes(&self) -> Vec<Alarm> {
        let alarms = self.state(|state| {
            let view = self.view.lock();
            let stale = view.homes.iter().filter(|(tenant, home)| {
                duty::needs_failover(&self.config.name, home, state.progress(tenant))
            });
            let alarm =
                |(tenant, _): (&String, _)| Alarm::error("tenant_change", failover_advice(tenant));
            stale.take(ITEMS_MAX).map(alarm).collect()
        });
        alarms.unwrap_or_default()
    }

    fn losses(&self) -> Vec<String> {
        let losses = self.state(|state| {
            let copies = state.copies.iter().filter(|(_, copy)| !copy.losses.is_empty());
            let describe = |(tenant, copy): (&String, &crate::state::copy::TenantCopy)| {
                let writes: u64 = copy.losses.iter().map(|(range, _)| range.through - range.after).sum();
                let noun = if writes == 1 { "write" } else { "writes" };
                format!("a forced failover or a restart from old disks lost {writes} {noun} of {tenant}: see `purlin cells lost {tenant}`")
            };
            copies.map(describe).collect()
        });
        losses.unwrap_or_default()
    }

    /// Returns the facts of the cell, and the bytes of its copies with their limit.
    pub(crate) fn facts(&self) -> Option<(CellFacts, (u64, u64))> {
        let (feeds, voters, mut facts) = (self.active()?, self.voters(), CellFacts::default());
        facts.exports = self.export_problems(&feeds);
        let (bytes, missing) = (self.state(|state| state.bytes).ok()?, self.missing_voters());
        let (view, me) = (self.view.lock(), &self.config);
        let region = |cell: &str| {
            view.cells.get(cell).map_or_else(|| cell.to_owned(), |it| it.region.clone())
        };
        let mut by_region = BTreeMap::<String, usize>::new();
        voters.iter().for_each(|voter| *by_region.entry(region(cell_of(voter))).or_default() += 1);
        let needed = by_region.iter().filter(|(_, count)| **count * 2 >= voters.len());
        facts.voters = needed
            .map(|(region, count)| format!("{region} has {count} of the {} voters", voters.len()))
            .collect();
        facts.voters.extend(missing);
        if me.gateways.len() < 3 {
            facts.gateways.push(format!(
                "cells.gateways lists {} of the 3 nodes that tolerate a failure",
                me.gateways.len()
            ));
        }
        if !me.added_round_trip.is_zero() {
            facts.gateways.push(
                "remove cells.added_round_trip, which delays all traffic to other cells".to_owned(),
            );
        }
        let homed = view
            .homes
            .iter()
            .filter(|(_, it)| it.cell == me.name && it.phase() != Some(Phase::Removal));
        let exposed =
            homed.filter(|(_, home)| home.standbys.iter().all(|it| region(it) == me.region));
        facts.tenants = exposed
            .take(ITEMS_MAX)
            .map(|(tenant, _)| format!("{tenant} has no standby outside {}", me.region))
            .collect();
        facts.exports.truncate(ITEMS_MAX);
        Some((facts, (bytes as u64, BYTES_MAX as u64)))
    }

    pub(crate) fn refresh_metrics(&self) {
        let feeds = self.active();
        metrics::gauge!("purlin_cells_active_gateway").set(u8::from(feeds.is_some()));
        feeds.iter().for_each(|feeds| feeds.set_gauges());
    }
}
