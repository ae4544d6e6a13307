//! The PostgreSQL baseline for events: one table, whose primary key checks the stream's version.
//!
//! The server has its default settings, so it flushes each commit. Each client has its own loopback
//! connection without TLS, and repeats one prepared `INSERT`. Positions come from a sequence, so they
//! do not commit in order, and there is no index of types or tags. Both choices favour PostgreSQL.

use sqlx::{Connection as _, PgConnection};

use super::postgres::start_server;
use crate::deployment::Deployment;
use crate::events::appender::{self, Appender, DATA, KIND};
use crate::failure::Failure;
use crate::harness::Harness;
use crate::worker::{Arguments, Worker, client_runtime};

const SCHEMA: &str = "
    CREATE TABLE events (
        position bigserial UNIQUE,
        stream text,
        version bigint,
        type text NOT NULL,
        data bytea NOT NULL,
        at timestamptz NOT NULL DEFAULT now(),
        PRIMARY KEY (stream, version)
    )";
const INSERT: &str = "INSERT INTO events (stream, version, type, data) VALUES ($1, $2, $3, $4)";

/// Starts a server and `clients` clients.
pub(crate) fn start(harness: &Harness, clients: u64) -> Result<Deployment, Failure> {
    let server = start_server(harness)?;
    let client = harness.role("postgres-events-client", &[&server.ready, &clients.to_string()])?;
    Ok(Deployment::with_driver(client).passive(server))
}

/// Arguments: the server's URL and the number of clients.
pub(crate) fn client(worker: &mut Worker, arguments: &Arguments) -> Result<(), Failure> {
    let runtime = client_runtime()?;
    let clients = runtime.block_on(connect(arguments.text(0)?, arguments.number(1)?));
    appender::run_rounds(worker, &runtime, clients.map_err(Failure::role("connecting"))?)
}

async fn connect(url: &str, count: u64) -> sqlx::Result<Vec<PgConnection>> {
    let mut connections = Vec::new();
    for _ in 0..count {
        connections.push(PgConnection::connect(url).await?);
    }
    sqlx::raw_sql(SCHEMA).execute(&mut connections[0]).await?;
    Ok(connections)
}

impl Appender for PgConnection {
    async fn append(&mut self, stream: &str, version: u64) -> Result<u64, Failure> {
        let insert = sqlx::query(INSERT).bind(stream).bind((version + 1).cast_signed());
        let inserted = insert.bind(KIND).bind(DATA.as_bytes()).execute(self).await;
        inserted.map(|_| version + 1).map_err(Failure::role("appending"))
    }
}
