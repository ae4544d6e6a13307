//! Rows in PostgreSQL, at DATABASE_URL.

use std::time::Duration;

use purlin::Node;
use sqlx::{PgPool, postgres::PgPoolOptions};
use tokio::{sync::OnceCell, time::timeout};

use crate::{DataSet, Error, Result};

const WITHIN: Duration = Duration::from_secs(5);
const SILENT: &str = "the database does not reply";
const CREATE: &str =
    "CREATE TABLE IF NOT EXISTS example___NAME__ (key text PRIMARY KEY, value text NOT NULL)";
const UPSERT: &str =
    "INSERT INTO example___NAME__ VALUES ($1, $2) ON CONFLICT (key) DO UPDATE SET value = $2";
const SELECT: &str = "SELECT value FROM example___NAME__ WHERE key = $1";

pub struct Store {
    pool: PgPool,
    created: OnceCell<()>,
}

impl Store {
    /// Creates the table at its first use, so that the service starts without the database. Replace this with migrations.
    async fn pool(&self) -> Result<&PgPool> {
        let create = async || sqlx::query(CREATE).execute(&self.pool).await.map(drop);
        let created = timeout(WITHIN, self.created.get_or_try_init(create)).await;
        created.map_err(|_| Error::not_done(SILENT))?.map_err(Error::not_done)?;
        Ok(&self.pool)
    }
}

impl DataSet for Store {
    const NAME: &str = "__NAME__";

    async fn open(_: &Node) -> Result<Self> {
        let url = crate::setting("DATABASE_URL", "postgres://localhost/postgres");
        let pool = PgPoolOptions::new()
            .acquire_timeout(WITHIN / 2)
            .connect_lazy(&url)
            .map_err(Error::not_done)?;
        Ok(Self { pool, created: OnceCell::new() })
    }

    async fn write(&self, key: String, value: String) -> Result<String> {
        let write = sqlx::query(UPSERT).bind(&key).bind(value).execute(self.pool().await?);
        timeout(WITHIN, write)
            .await
            .map_err(|_| Error::unknown(SILENT))?
            .map_err(Error::unknown)?;
        Ok(key)
    }

    async fn read(&self, key: String) -> Result<Option<String>> {
        let read = sqlx::query_scalar(SELECT).bind(key).fetch_optional(self.pool().await?);
        timeout(WITHIN, read).await.map_err(|_| Error::not_done(SILENT))?.map_err(Error::not_done)
    }
}
