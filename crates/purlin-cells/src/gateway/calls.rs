//! Routes the call of a method to a cell, and there to a node that serves it.

use std::time::Duration;

use bytes::Bytes;
use minicbor::bytes::ByteVec;
use purlin_core::{NodeName, Outcome};
use purlin_net::policy::Action;
use tokio::time::{Instant, timeout_at};

use super::Gateway;
use crate::{
    CellError, Direction, Export, Route,
    feed::Feeds,
    methods::LABEL,
    state::Epoch,
    wire::{self, INVOKE, Invocation, Remote},
};

type Reply = Result<ByteVec, CellError>;

impl Gateway {
    #[purlin_macros::compiled_once]
    pub(super) async fn call(
        &self,
        feeds: &Feeds,
        from: &NodeName,
        route: Route,
        (method, body): (String, ByteVec),
        deadline: Instant,
    ) -> Reply {
        if !self.local.transport().authorizer().allows(from, Action::Method(&method)) {
            return Err(CellError::Invalid(format!(
                "the member policy does not let {from} call {method}"
            )));
        }
        let (cells, tenant) = match route {
            Route::Home(tenant) => {
                Box::pin(self.check_key(&wire::Place::Home(tenant.clone()), "")).await?;
                (vec![self.home(&tenant).await?.cell], Some(tenant))
            }
            Route::Cell(cell) if self.view.lock().cells.contains_key(&cell) => (vec![cell], None),
            Route::Cell(cell) => {
                return Err(CellError::NotFound(format!("no cell is named {cell:.40?}")));
            }
            Route::Nearest => (self.nearest_cells(), None),
        };
        let mut refusal = None;
        for cell in cells {
            let reply = match cell == self.config.name {
                true => {
                    self.invoke(&cell, (method.clone(), tenant.clone()), body.clone(), deadline)
                        .await
                }
                false => self.forward(feeds, &cell, (&method, &tenant), &body, deadline).await,
            };
            match reply {
                // A cell that may serve the method later explains more than one that does not have it.
                Err(error @ CellError::Unavailable(_)) => refusal = Some(error),
                Err(error @ CellError::NotFound(_)) => refusal = refusal.or(Some(error)),
                reply => return reply.map(|body| wire::encode(&body)),
            }
        }
        Err(refusal.unwrap_or_else(|| CellError::unavailable("no cell is known")))
    }

    fn nearest_cells(&self) -> Vec<String> {
        let mut cells: Vec<_> = self.view.lock().cells.keys().cloned().collect();
        cells.retain(|cell| *cell != self.config.name);
        cells.sort_by_cached_key(|cell| self.round_trip(cell).unwrap_or(Duration::MAX));
        cells.insert(0, self.config.name.clone());
        cells
    }

    async fn forward(
        &self,
        feeds: &Feeds,
        cell: &str,
        (method, tenant): (&str, &Option<String>),
        body: &[u8],
        deadline: Instant,
    ) -> Reply {
        let name = Export::method(method).name();
        let export = feeds.confirmed_export(self, &name, cell, Direction::Send).await?;
        feeds.check_budget(&export, cell)?;
        let (request, started) = (
            Remote::Call(method.to_owned(), tenant.clone(), feeds.pack(&export, cell, body)),
            Instant::now(),
        );
        let reply = self.ask(cell, &request, deadline).await?;
        feeds.record_call(&export, cell, started.elapsed());
        wire::unpack(&reply)
            .map(ByteVec::from)
            .map_err(|error| CellError::Unknown(error.to_string()))
    }

    pub(super) async fn answer_call(
        &self,
        feeds: &Feeds,
        cell: &str,
        (method, tenant): (String, Option<String>),
        packed: &[u8],
        deadline: Instant,
    ) -> Reply {
        let name = Export::method(&method).name();
        let export = feeds.confirmed_export(self, &name, cell, Direction::Receive).await?;
        feeds.check_budget(&export, cell)?;
        let reply =
            self.invoke(cell, (method, tenant), wire::unpack(packed)?.into(), deadline).await?;
        Ok(feeds.pack(&export, cell, &reply))
    }

    /// Tries the nodes that serve any method, beginning at a random one.
    async fn invoke(
        &self,
        cell: &str,
        (method, tenant): (String, Option<String>),
        body: ByteVec,
        deadline: Instant,
    ) -> Reply {
        let tenant = tenant.map(|tenant| self.open_epoch(&tenant).map(|it| (tenant, it.0)));
        let call = Invocation { method, cell: cell.to_owned(), tenant: tenant.transpose()?, body };
        let (view, me) = (self.local.cluster().view(), self.group.node());
        let serves =
            |it: &&purlin_cluster::Member| it.name() == me || it.meta.labels.contains_key(LABEL);
        let mut nodes: Vec<_> = view.alive().filter(serves).map(|it| it.name().clone()).collect();
        self.rng.lock().shuffle(&mut nodes);
        let mut refusal =
            CellError::NotFound(format!("no node of {} serves {}", self.config.name, call.method));
        let late = || Some(Err(CellError::Unknown("no reply by the deadline".to_owned())));
        let encoded = Bytes::from(Vec::from(wire::encode(&call)));
        for node in nodes {
            let reply = match node == *me {
                true => Ok(timeout_at(deadline, self.methods.invoke(&call))
                    .await
                    .unwrap_or_else(|_| late())),
                false => self
                    .local
                    .call(&node, INVOKE, &encoded, deadline - Instant::now())
                    .await
                    .map(|it| wire::open(&it)),
            };
            match reply {
                Ok(Some(reply)) => return reply,
                Ok(None) => {}
                Err(error) if error.outcome() == Outcome::NotDone => {
                    refusal = CellError::unavailable(error)
                }
                Err(error) => return Err(CellError::of(Outcome::Unknown, error)),
            }
        }
        Err(refusal)
    }

    fn open_epoch(&self, tenant: &str) -> Result<Epoch, CellError> {
        let epoch = self.lease(tenant)?.epoch;
        self.state(|state| state.open(tenant, epoch).map(|_| epoch))?
    }
}
