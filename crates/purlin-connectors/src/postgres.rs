//! PostgreSQL: a table in, rows out.
//!
//! Both work behind a pooler in transaction mode, as `purlin_backend::database` describes.
//!
//! - `source`, `table`: the session, and its statements; `horizon`: why no late commit is skipped
//! - `sink`, `rows`: the transaction of a batch, and its statements

mod horizon;
mod rows;
mod sink;
mod source;
mod table;

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use purlin_backend::database::{Connection, Database, DatabaseUrl};
use purlin_core::text::parse_duration;
use purlin_pipeline_engine::Failure;
use serde::{Deserialize, Deserializer, de::Error as _};

pub use self::{sink::PostgresSink, source::PostgresSource};
use crate::blocking::{blocking, read};

/// PostgreSQL truncates a longer name.
const NAME_BYTES_MAX: usize = 63;

/// Where the URL comes from. No error or log line contains it.
#[derive(Debug, Clone, Deserialize)]
#[serde(from = "PathBuf")]
enum Url {
    File(PathBuf),
    Given(DatabaseUrl),
}

impl From<PathBuf> for Url {
    fn from(path: PathBuf) -> Self {
        Self::File(path)
    }
}

impl Url {
    fn check(url: Option<&Self>) -> Result<&Self, String> {
        if let Some(Self::Given(url)) = url {
            url.check().map_err(|why| why.to_string())?;
        }
        url.ok_or_else(|| "set url_file to a file with the URL of the database".to_owned())
    }

    fn resolve(&mut self, dir: &Path) {
        if let Self::File(path) = self {
            *path = dir.join(&path);
        }
    }

    async fn connect(&self) -> Result<Connection, Failure> {
        let url = match self.clone() {
            Self::File(path) => DatabaseUrl::new(blocking(move || read(&path)).await?),
            Self::Given(url) => url,
        };
        let database = Database::new(url).map_err(Failure::unavailable)?;
        database.connect().await.map_err(Failure::unavailable)
    }
}

/// Quotes the name of a column, a table or a schema.
fn quote(name: &str) -> Result<String, String> {
    if !(1..=NAME_BYTES_MAX).contains(&name.len()) || name.contains('\0') {
        return Err(format!(
            "invalid name {name:.100?}: use 1 to {NAME_BYTES_MAX} bytes without NUL"
        ));
    }
    Ok(format!("\"{}\"", name.replace('"', "\"\"")))
}

/// Quotes `TABLE` or `SCHEMA.TABLE`.
fn quote_table(name: &str) -> Result<String, String> {
    match name.split_once('.') {
        Some((schema, table)) => Ok(format!("{}.{}", quote(schema)?, quote(table)?)),
        None => quote(name),
    }
}

/// Omits the line of the server's source code, which sqlx would add.
fn describe(error: &sqlx::Error) -> String {
    match error.as_database_error() {
        Some(reported) => format!("PostgreSQL: {}", reported.message()),
        None => format!("PostgreSQL: {error}"),
    }
}

fn unavailable(error: sqlx::Error) -> Failure {
    Failure::unavailable(describe(&error))
}

fn duration<'de, D: Deserializer<'de>>(from: D) -> Result<Option<Duration>, D::Error> {
    let text = String::deserialize(from)?;
    let invalid = || D::Error::custom(format!("{text:?} is not a duration such as \"500ms\""));
    parse_duration(&text).map(Some).ok_or_else(invalid)
}
