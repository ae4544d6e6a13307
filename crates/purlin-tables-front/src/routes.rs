//! Connects the routes under `/v1/tables` to the node's tables.
//!
//! A group is never deleted, so only the creation of a table creates one.

mod catalog;
mod fields;
mod outbox;
mod problem;
mod query;
mod rows;
mod transaction;
mod value_types;
mod watch;

use axum::{
    extract::FromRequestParts,
    http::{StatusCode, request::Parts},
};
use futures_util::future::BoxFuture;
use purlin_api::tables as api;
use purlin_endpoint::{Role, Service};
use purlin_handler::{Caller, Context, Module, Params, Problem, problem::refused};
use purlin_tables::{Consistency, Json, Table, TablesCapability};

use self::problem::problem;

pub(super) fn routes() -> Module {
    catalog::routes()
        .merge(rows::routes())
        .serve::<api::Query, _>(query::page)
        .serve::<api::Watch, _>(watch::watch)
        .serve::<api::Transact, _>(transaction::transact)
}

/// A request whose path names a table. The server has checked the grant for that name.
struct TableRequest {
    context: Context,
    params: Params,
    name: String,
}

impl FromRequestParts<Context> for TableRequest {
    type Rejection = Problem;

    async fn from_request_parts(parts: &mut Parts, context: &Context) -> Result<Self, Problem> {
        let params = Params::from_request_parts(parts, context).await?;
        let name = params.path("table")?;
        if is_reserved(&name) {
            let caller = Caller::from_request_parts(parts, context).await?;
            if !parts.method.is_safe() {
                require_writable(&caller, &name)?;
            }
            require_contents(&caller, &name)?;
        }
        Ok(Self { context: context.clone(), params, name })
    }
}

impl TableRequest {
    /// Opens the table without its types. The future is boxed, so that it is not compiled into each handler.
    fn table(&self) -> BoxFuture<'_, Result<Table<Json>, Problem>> {
        Box::pin(async move {
            let tables = self.context.host().service::<TablesCapability>().tables();
            tables.find(&self.name, self.consistency()?).await.map_err(problem)
        })
    }

    /// Opens the table with a handle that checks its declared types.
    fn typed_table(&self) -> BoxFuture<'_, Result<Table<Json>, Problem>> {
        Box::pin(async move {
            let tables = self.context.host().service::<TablesCapability>().tables();
            tables.table_with(&self.name, self.consistency()?).await.map_err(problem)
        })
    }

    fn consistency(&self) -> Result<Consistency, Problem> {
        match self.params.get("read") {
            None | Some("linearizable") => Ok(Consistency::Linearizable),
            Some("lease") => Ok(Consistency::Leased),
            Some("stale") => Ok(Consistency::Stale),
            Some(other) => {
                let bound = "linearizable, lease or stale";
                let detail = format!("read must be {bound}, not {other:?}");
                Err(Problem::bad_input("read", other, bound, detail))
            }
        }
    }

    /// Returns the query parameter `name`, unless it is empty.
    fn text(&self, name: &str) -> Option<&str> {
        self.params.get(name).filter(|text| !text.is_empty())
    }

    fn number(&self, name: &str) -> Result<Option<u64>, Problem> {
        self.params.number(name, &(0..=u64::MAX))
    }

    fn is_set(&self, name: &str) -> Result<bool, Problem> {
        Ok(self.params.flag(name)?.unwrap_or(false))
    }
}

/// The rows of an outbox are jobs and events, so they need those grants.
fn require_contents(caller: &Caller, table: &str) -> Result<(), Problem> {
    let is_outbox = table.rsplit('.').next().is_some_and(|it| it.starts_with("_outbox"));
    let mut services = [Service::Jobs, Service::Events].into_iter().filter(|_| is_outbox);
    services.try_for_each(|service| caller.require(service, ""))
}

fn is_reserved(table: &str) -> bool {
    table.rsplit_once('.').map_or(table, |(_, name)| name).starts_with('_')
}

/// Lets only administrators change Purlin's own tables, which hold fencing tokens and checkpoints.
fn require_writable(caller: &Caller, table: &str) -> Result<(), Problem> {
    if !is_reserved(table) {
        return Ok(());
    }
    let what = format!("a change to {table:.120}");
    require_token(caller, &what, "administer")?;
    caller.require_role(Role::Administer, &what)
}

fn require_token(caller: &Caller, what: &str, role: &str) -> Result<(), Problem> {
    if caller.credential().is_anonymous() {
        let detail = format!("{what} needs a token with the role {role}");
        return Err(refused(StatusCode::UNAUTHORIZED, "token_required", &detail));
    }
    Ok(())
}
