//! Answers the requests of this cell's nodes, and of other cells.

use std::{ops::Bound, sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use minicbor::bytes::ByteVec;
use purlin_core::{NodeName, Outcome};
use purlin_net::RpcContext;
use tokio::time::{Instant, sleep, timeout_at};

use super::{Gateway, RETRY_AFTER, WITHIN};
use crate::{
    CellError, Cells,
    capability::backup,
    config::{cell_of, parse_gateway},
    feed::Feeds,
    state::{
        Epoch,
        cell::{CellState, Command},
        directory::{self, Change, Query},
        keys::{Read, Write},
    },
    wire::{self, Envelope, Inspect, Inventory, Manage, Place, Remote, Request, encode},
};

const DEFAULT_STANDBYS: usize = 2;
/// A listing shows the last known homes if the global group does not reply within this time.
const FRESH_WITHIN: Duration = Duration::from_secs(1);

type Reply = Result<ByteVec, CellError>;

impl Gateway {
    /// Ends a little before the caller's deadline, so that the caller learns the cause of a timeout.
    pub(crate) fn deadline(&self, context: &RpcContext) -> Instant {
        let within = context.deadline.map(|it| it.remaining(self.clock.now()).unwrap_or_default());
        Instant::now() + within.unwrap_or(WITHIN).mul_f64(0.9)
    }

    pub(crate) fn answer(
        self: Arc<Self>,
        from: NodeName,
        request: Request,
        deadline: Instant,
    ) -> BoxFuture<'static, Envelope> {
        Box::pin(async move {
            let feeds = self.active()?;
            Some(match request {
                Request::Read(place, read) => Box::pin(self.read(place, read, deadline)).await,
                Request::Write(place, write) => Box::pin(self.write(place, write, deadline)).await,
                Request::Call(route, method, body) => {
                    Box::pin(self.call(&feeds, &from, route, (method, body), deadline)).await
                }
                Request::Status => {
                    let status = serde_json::to_string(&Box::pin(self.status(&feeds)).await);
                    Ok(encode(&status.unwrap_or_default()))
                }
                Request::Home(tenant) => {
                    self.read_directory(FRESH_WITHIN).await.ok();
                    self.home(&tenant).await.map(|home| encode(&home))
                }
                Request::Homes(cell, after) => self.homes(cell.as_deref(), &after).await,
                Request::Inspect(cell, it) if cell == self.config.name => {
                    self.inspect(&feeds, it).await
                }
                Request::Inspect(cell, it) => self.ask(&cell, &Remote::Inspect(it), deadline).await,
                Request::Manage(it) => {
                    Box::pin(self.manage(it, deadline)).await.map(|()| encode(&()))
                }
                Request::Inventory => {
                    self.read_directory(FRESH_WITHIN).await.ok();
                    self.state(|state| encode(&self.inventory(state)))
                }
            })
        })
    }

    pub(super) fn answer_remote(
        self: Arc<Self>,
        context: RpcContext,
        body: Bytes,
    ) -> BoxFuture<'static, Envelope> {
        Box::pin(async move {
            let (feeds, deadline) = (self.active()?, self.deadline(&context));
            let admitted = self.view.lock().admit(&context.from);
            let cell = cell_of(&context.from.name);
            Some(match admitted.and_then(|()| wire::decode(&body)) {
                Err(error) => Err(error),
                // The restore of another cell reads the changes to find the newest copy.
                Ok(
                    Remote::Read(tenant, Read::Key(_) | Read::Scan(..)) | Remote::Write(tenant, _),
                ) if let Some(why) = self.closed_by_restore(&backup::part_of(&tenant)) => {
                    Err(CellError::Unavailable(why))
                }
                Ok(Remote::Read(tenant, read)) => {
                    Box::pin(self.read_here(&tenant, read, deadline)).await
                }
                Ok(Remote::Write(tenant, write)) => {
                    Box::pin(self.write_here(&tenant, write, deadline)).await
                }
                Ok(Remote::Call(method, tenant, packed)) => {
                    Box::pin(self.answer_call(&feeds, cell, (method, tenant), &packed, deadline))
                        .await
                }
                Ok(Remote::Inspect(inspect)) => self.inspect(&feeds, inspect).await,
                Ok(Remote::Pull(pull)) => {
                    Box::pin(feeds.answer(&self, cell, pull)).await.map(|it| encode(&it))
                }
            })
        })
    }

    /// Sends `request` to the active gateway of another cell.
    #[purlin_macros::compiled_once]
    pub(crate) async fn ask(&self, cell: &str, request: &Remote, deadline: Instant) -> Reply {
        let id = self.view.lock().cells.get(cell).map(|record| record.id);
        Box::pin(self.federation()?.ask((cell, id), request, deadline)).await
    }

    async fn read(&self, place: Place, read: Read, deadline: Instant) -> Reply {
        let global = &self.federation()?.global;
        if matches!(place, Place::Global) {
            Box::pin(self.check_founding(deadline - Instant::now())).await?;
        }
        Box::pin(self.check_read(&place, &read)).await?;
        match place {
            Place::Global => Ok(global
                .read(&encode(&Query::Keys(read)), deadline - Instant::now())
                .await?
                .value
                .into()),
            Place::AnyVoter => {
                let query = encode(&Query::Keys(read));
                // One voter's own state is empty after its disk was replaced, so ask the majority first.
                if self.is_confirmed()
                    && let Ok(result) = global.read(&query, WITHIN).await
                {
                    return Ok(result.value.into());
                }
                match timeout_at(deadline, global.long_poll(&query, 0)).await {
                    Ok(result) => Ok(result?.value.into()),
                    Err(_) => Err(CellError::unavailable("no voter of the global group replies")),
                }
            }
            Place::Copy(tenant) => self.state(|state| {
                let copy =
                    state.copies.get(&tenant).filter(|copy| copy.progress.epoch > Epoch::NONE);
                let none = || format!("{} has no copy of the tenant {tenant}", self.config.name);
                copy.map(|it| {
                    encode(&it.keys.read(&read).in_history(state.federation, it.progress.epoch))
                })
                .ok_or_else(|| CellError::NotFound(none()))
            })?,
            Place::Home(tenant) => match self.home(&tenant).await?.cell {
                cell if cell == self.config.name => self.read_here(&tenant, read, deadline).await,
                cell => self.ask(&cell, &Remote::Read(tenant, read), deadline).await,
            },
        }
    }

    async fn write(&self, place: Place, write: Write, deadline: Instant) -> Reply {
        write.check()?;
        if matches!(place, Place::Global) {
            Box::pin(self.check_founding(deadline - Instant::now())).await?;
        }
        Box::pin(self.check_key(&place, &write.key)).await?;
        match place {
            Place::Global => {
                let command = directory::Command::Write(write);
                self.global_command(command, deadline - Instant::now()).await.map(|it| encode(&it))
            }
            Place::Home(tenant) => match self.home(&tenant).await?.cell {
                cell if cell == self.config.name => self.write_here(&tenant, write, deadline).await,
                cell => self.ask(&cell, &Remote::Write(tenant, write), deadline).await,
            },
            Place::Copy(_) | Place::AnyVoter => Err(CellError::Invalid(
                "a copy is read-only: write to the tenant's home".to_owned(),
            )),
        }
    }

    async fn read_here(&self, tenant: &str, read: Read, deadline: Instant) -> Reply {
        let lease = self.lease(tenant)?;
        let read = |state: &CellState| {
            let batch = state.open(tenant, lease.epoch).map(|copy| copy.keys.read(&read));
            batch.map(|it| encode(&it.in_history(state.federation, lease.epoch)))
        };
        let batch = self.group.linearizable(deadline - Instant::now(), read).await?.value?;
        let expired =
            || CellError::Unavailable(format!("the lease of {tenant} ended during the read"));
        self.still_holds(tenant, lease).then_some(batch).ok_or_else(expired)
    }

    async fn write_here(&self, tenant: &str, write: Write, deadline: Instant) -> Reply {
        let lease = self.lease(tenant)?;
        // A refusal that is already certain costs no entry in the log.
        self.state(|state| state.open(tenant, lease.epoch).map(drop))??;
        let command = Command::Write(tenant.to_owned(), lease.epoch, write);
        let result = self.group.command(&command, deadline - Instant::now()).await?.reply;
        if self.still_holds(tenant, lease) {
            return result.map(|version| encode(&version));
        }
        let outcome = if result.is_ok() { Outcome::Unknown } else { Outcome::NotDone };
        Err(CellError::of(outcome, format_args!("the lease of {tenant} ended during the write")))
    }

    async fn homes(&self, cell: Option<&str>, after: &str) -> Reply {
        let stale = match self.read_directory(FRESH_WITHIN).await {
            Err(error) if self.view.lock().confirmed_at.is_none() => {
                Some(self.read_any_voter(FRESH_WITHIN).await.ok_or(error)?)
            }
            _ => None,
        };
        let own = self.view.lock();
        let view = stale.as_ref().unwrap_or(&own);
        if let Some(cell) = cell.filter(|cell| !view.cells.contains_key(*cell)) {
            return Err(CellError::NotFound(format!(
                "no cell is named {cell:.40?}: see `purlin cells ls`"
            )));
        }
        let later = view.homes.range::<str, _>((Bound::Excluded(after), Bound::Unbounded));
        let homes = later.filter(|(_, home)| cell.is_none_or(|cell| home.cell == cell));
        Ok(encode(&homes.take(Cells::HOMES_PER_PAGE).collect::<Vec<_>>()))
    }

    async fn inspect(&self, feeds: &Feeds, inspect: Inspect) -> Reply {
        match inspect {
            Inspect::Copy(tenant) => self.state(|state| {
                let losses = state.copies.get(&tenant).into_iter().flat_map(|copy| &copy.losses);
                encode(&(
                    state.progress(&tenant),
                    losses.map(|(range, _)| *range).collect::<Vec<_>>(),
                ))
            }),
            Inspect::Lost(tenant, range, skipped) => self.state(|state| {
                let batch = state.copies.get(&tenant).map(|copy| copy.lost_records(range, skipped));
                encode(&batch.unwrap_or_default())
            }),
            Inspect::Discard(tenant) => {
                Box::pin(self.command(Command::DiscardLosses(tenant))).await.map(|_| encode(&()))
            }
            Inspect::Lags => Ok(encode(&feeds.lags())),
        }
    }

    /// Lists the tenants by their copies, so that a cell that reaches no other can be backed up.
    fn inventory(&self, state: &CellState) -> Inventory {
        let (closed, view) = (Some(self.closed_by_others()), self.view.lock());
        let is_home = |tenant: &str, epoch| match view.homes.get(tenant) {
            Some(home) => home.cell == self.config.name,
            None => state.progress(tenant).is_open(epoch),
        };
        let copies = state.copies.iter().map(|(tenant, copy)| (tenant, copy.progress.epoch));
        let homed =
            copies.filter(|(tenant, epoch)| *epoch > Epoch::NONE && is_home(tenant, *epoch));
        let standbys =
            |tenant| view.homes.get(tenant).map(|it| it.standbys.clone()).unwrap_or_default();
        let others = |tenant: &String| {
            let home = view.homes.get(tenant).filter(|it| it.cell != self.config.name)?;
            let cells = home.standbys.iter().chain([&home.cell]);
            Some((tenant.clone(), cells.filter(|it| **it != self.config.name).cloned().collect()))
        };
        let version = |tenant: &String| {
            let home = view.homes.get(tenant)?;
            Some((tenant.clone(), home.has_copy_in(&self.config.name).then_some(home.version)))
        };
        let is_replaced = view.cells.get(&self.config.name).is_some_and(|it| it.id != state.id);
        Inventory {
            closed,
            versions: Some(state.copies.keys().filter_map(version).collect()),
            refusal: is_replaced.then(|| directory::name_taken(&self.config.name).to_string()),
            copies: Some(state.copies.keys().filter_map(others).collect()),
            federation: state.federation,
            exports: state.exports.values().cloned().collect(),
            tenants: homed.map(|(tenant, _)| (tenant.clone(), standbys(tenant))).collect(),
        }
    }

    async fn manage(&self, manage: Manage, deadline: Instant) -> Result<(), CellError> {
        let change = |tenant, change| directory::Command::Tenant(tenant, change);
        let commands = match manage {
            Manage::Export(export) => {
                export.check()?;
                if export.cells == [self.config.name.as_str()] {
                    let text = format!("{} is this cell: name the other cells", self.config.name);
                    return Err(CellError::Invalid(text));
                }
                return self.command(Command::Export(export)).await.map(drop);
            }
            Manage::Unexport(name) => return self.command(Command::Unexport(name)).await.map(drop),
            Manage::Pause(name, is_paused) => {
                return self.command(Command::Pause(name, is_paused)).await.map(drop);
            }
            Manage::Voters(voters) => return self.set_voters(&voters, deadline).await,
            Manage::Home(tenant, cell, standbys) => {
                self.read_directory(deadline - Instant::now()).await?;
                Box::pin(self.check_known(&tenant)).await?;
                let home = cell.map(|cell| Change::Home {
                    standbys: standbys.clone().unwrap_or_else(|| self.default_standbys(&cell)),
                    lease_ms: purlin_host::measure::millis(self.config.lease),
                    cell,
                });
                let exists = self.view.lock().homes.contains_key(&tenant);
                let standbys = standbys.filter(|_| exists || home.is_none()).map(Change::Standbys);
                standbys.into_iter().chain(home).map(|it| change(tenant.clone(), it)).collect()
            }
            Manage::Failover(tenant, to, epoch) => {
                vec![change(tenant, Change::Failover(to, Epoch(epoch)))]
            }
            Manage::Remove(tenant) => vec![change(tenant, Change::Remove)],
            Manage::Forget(cell) => {
                let key = format!("{}{cell}", directory::COVERAGE_PREFIX);
                let coverage = Write { key, value: None, expected: None };
                vec![self.forget(cell)?, directory::Command::Write(coverage)]
            }
        };
        for command in commands {
            self.global_command(command, deadline - Instant::now()).await?;
        }
        // The change is done even if this read fails.
        self.read_directory(FRESH_WITHIN.min(deadline - Instant::now())).await.ok();
        Ok(())
    }

    /// Refuses to forget a running cell, because it would register again at once.
    fn forget(&self, cell: String) -> Result<directory::Command, CellError> {
        let id = self.view.lock().cells.get(&cell).map(|record| record.id);
        match id.is_some() && !self.federation()?.gateways(&cell, id).is_empty() {
            true => Err(CellError::Invalid(format!(
                "the cell {cell} still runs: stop its gateways first"
            ))),
            false => Ok(directory::Command::Forget(cell)),
        }
    }

    /// Prefers other regions, and then the cells that are nearest to this one.
    fn default_standbys(&self, home: &str) -> Vec<String> {
        let cells = self.view.lock().cells.clone();
        let region = cells.get(home).map(|record| &record.region);
        let mut others: Vec<_> = cells.iter().filter(|(name, _)| *name != home).collect();
        others.sort_by_cached_key(|(name, record)| {
            (Some(&record.region) == region, self.round_trip(name).unwrap_or(Duration::MAX))
        });
        others.into_iter().take(DEFAULT_STANDBYS).map(|(name, _)| name.clone()).collect()
    }

    pub(super) fn round_trip(&self, cell: &str) -> Option<Duration> {
        if cell == self.config.name {
            return Some(Duration::ZERO);
        }
        self.federation().ok()?.gateways(cell, None).iter().filter_map(|member| member.rtt).min()
    }

    async fn set_voters(&self, voters: &[String], deadline: Instant) -> Result<(), CellError> {
        let voters = voters.iter().map(|it| parse_gateway(it).map_err(CellError::Invalid));
        let (voters, federation) =
            (voters.collect::<Result<std::collections::BTreeSet<_>, _>>()?, self.federation()?);
        let find_absent = || {
            let view = federation.rpc.cluster().view();
            voters.iter().find(|it| !view.get(it).is_some_and(|it| it.is_reachable())).cloned()
        };
        // A new gateway joins the federation only after the group of its cell has added it.
        let joined_by = Instant::now() + WITHIN.min((deadline - Instant::now()) / 2);
        while find_absent().is_some() && Instant::now() + RETRY_AFTER < joined_by {
            sleep(RETRY_AFTER).await;
        }
        if let Some(absent) = find_absent() {
            return Err(CellError::Invalid(format!(
                "the gateway {absent} is not alive: see `purlin cells ls`"
            )));
        }
        let changed = self.change_voters(&voters, deadline - Instant::now());
        changed.await.map_err(|error| match error.advice() {
            purlin_core::Advice::GiveUp if error.outcome() == Outcome::NotDone => {
                CellError::Invalid(error.to_string())
            }
            _ => CellError::of(error.outcome(), error),
        })
    }
}
