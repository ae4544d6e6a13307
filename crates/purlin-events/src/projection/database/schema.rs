//! Guards and removes the schema of one generation. Nothing here changes an object outside it.

use sqlx::{AssertSqlSafe, Executor as _, PgConnection, Row as _};

use super::{classify, rows};
use crate::HandlerError;

/// Lists a `DROP` for each object in the schema `$1`. Tables are also listed together, because their
/// foreign keys may form a cycle.
const LIST_DROPS: &str = "
    WITH objects AS (
        SELECT * FROM (
            SELECT step, kind, oid::regclass::text AS name, relnamespace AS schema FROM pg_class
            JOIN (VALUES ('v', 1, 'VIEW'), ('m', 1, 'MATERIALIZED VIEW'), ('r', 3, 'TABLE'),
                ('p', 3, 'TABLE'), ('S', 4, 'SEQUENCE'), ('c', 4, 'TYPE')) AS kinds (code, step, kind)
                ON code = relkind::text
            UNION ALL SELECT 4, 'ROUTINE', oid::regprocedure::text, pronamespace FROM pg_proc
            UNION ALL SELECT 4, 'TYPE', oid::regtype::text, typnamespace FROM pg_type
                WHERE typtype IN ('d', 'e')
        ) AS everywhere
        WHERE schema = (SELECT oid FROM pg_namespace WHERE nspname = $1))
    SELECT format('DROP %s IF EXISTS %s RESTRICT', kind, name) FROM (
        SELECT step, kind, name FROM objects
        UNION ALL SELECT 2, kind, string_agg(name, ', ') FROM objects WHERE kind = 'TABLE' GROUP BY kind
    ) AS drops ORDER BY step";

const HAS_DEPENDENTS: &str = "2BP01";

/// Drops `schema` with its content. Fails if an object outside depends on it.
pub(super) async fn remove(tx: &mut PgConnection, schema: &str) -> sqlx::Result<()> {
    let (mut before, mut obstacle) = (usize::MAX, None);
    // Each round drops the objects on which no remaining one depends.
    loop {
        let drops = rows(tx, sqlx::query(LIST_DROPS).bind(schema)).await?;
        if drops.is_empty() || std::mem::replace(&mut before, drops.len()) == drops.len() {
            break;
        }
        obstacle = None;
        for row in drops {
            let statement: &str = row.try_get(0)?;
            let attempt = format!("SAVEPOINT purlin_drop; {statement}; RELEASE purlin_drop");
            match tx.execute(AssertSqlSafe(attempt)).await {
                Err(error) if crate::postgres::code(&error) == HAS_DEPENDENTS => {
                    tx.execute("ROLLBACK TO purlin_drop; RELEASE purlin_drop").await?;
                    obstacle.get_or_insert(error);
                }
                result => _ = result?,
            }
        }
    }
    let dropped = tx.execute(AssertSqlSafe(format!("DROP SCHEMA {} RESTRICT", quote(schema))));
    dropped.await.map(drop).map_err(|error| obstacle.unwrap_or(error))
}

/// Fails if this role's `CREATE TABLE` would use `schema`, because a rebuild drops all tables in it.
pub(super) async fn refuse_default(
    tx: &mut PgConnection,
    schema: &str,
) -> Result<(), HandlerError> {
    const IS_DEFAULT: &str = r#"
        SELECT name = $1 FROM (
            SELECT replace(btrim(part, ' "'), '$user', current_user) AS name, at
            FROM unnest(string_to_array(current_setting('search_path'), ',')) WITH ORDINALITY AS path (part, at)
        ) AS names
        WHERE name = $1 OR name IN (SELECT nspname FROM pg_namespace) ORDER BY at LIMIT 1"#;
    let found = rows(tx, sqlx::query(IS_DEFAULT).bind(schema)).await.map_err(classify)?;
    if found.iter().any(|row| row.get(0)) {
        return Err(HandlerError::from(format!(
            "the schema {schema:?} would be first in the search_path of this role, so a rebuild would \
             drop the role's other tables: rename the projection"
        )));
    }
    Ok(())
}

/// Fails if an extension is in `schema`. A database has each one once, so no rebuild could create it.
pub(super) async fn refuse_extensions(
    tx: &mut PgConnection,
    schema: &str,
) -> Result<(), HandlerError> {
    const LIST: &str = "
        SELECT extname::text FROM pg_extension JOIN pg_namespace ON pg_namespace.oid = extnamespace
        WHERE nspname = $1";
    let Some(row) = rows(tx, sqlx::query(LIST).bind(schema)).await.map_err(classify)?.pop() else {
        return Ok(());
    };
    let name: &str = row.try_get(0)?;
    Err(format!("a rebuild would drop the extension {name}: create it with `SCHEMA public`").into())
}

/// Sets the search path of this transaction, in which `%s` stands for the current one. Returns that.
pub(super) async fn set_path(tx: &mut PgConnection, path: &str) -> sqlx::Result<String> {
    const SET: &str = "
        WITH before AS MATERIALIZED (SELECT current_setting('search_path') AS path)
        SELECT path, set_config('search_path', replace($1, '%s', path), true) FROM before";
    let row = rows(tx, sqlx::query(SET).bind(path)).await?.pop();
    row.ok_or(sqlx::Error::RowNotFound)?.try_get(0)
}

pub(super) fn quote(name: &str) -> String {
    format!("\"{}\"", name.replace('"', "\"\""))
}
