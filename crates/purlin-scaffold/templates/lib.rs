//! The service: one module for each data set, and the routes that use them.

pub mod data;
mod error;
// if leader
pub mod leader;
// end

use std::sync::Arc;

use axum::{
    Router,
    extract::{DefaultBodyLimit, Path, State},
    http::StatusCode,
    routing::get,
};
use purlin::{Node, deploy::Shape};

pub use crate::error::{Error, Result};

const VALUE_BYTES_MAX: usize = 64 << 10;
const KEY_BYTES_MAX: usize = 128;

/// What each example does. Replace these methods with the operations of your service.
pub trait DataSet: Sized + Send + Sync + 'static {
    /// The name in the store.
    const NAME: &str;
    /// The first part of its paths.
    const ROUTE: &str = Self::NAME;
    /// The variable with the address of its server, if it needs one.
    const SERVER: Option<&str> = None;
    /// A value that `write` accepts.
    const EXAMPLE: &str = "5";

    /// The types that cross nodes or restarts. `tests/deploy.rs` fails on an unsafe change of them.
    fn shapes() -> Vec<Shape> {
        Vec::new()
    }

    fn open(node: &Node) -> impl Future<Output = Result<Self>> + Send;

    /// Returns the key under which `read` finds the value.
    fn write(&self, key: String, value: String) -> impl Future<Output = Result<String>> + Send;

    fn read(&self, key: String) -> impl Future<Output = Result<Option<String>>> + Send;
}

/// Opens all data sets, and returns their routes.
pub async fn routes(node: &Node) -> Result<Router> {
    let routes = Router::new();
    __ROUTES__!();
    Ok(routes.layer(DefaultBodyLimit::max(VALUE_BYTES_MAX)))
}

async fn routes_of<D: DataSet>(node: &Node) -> Result<Router> {
    let path = format!("/{}/{{key}}", D::ROUTE);
    let routes = Router::new().route(&path, get(read::<D>).post(write::<D>));
    let data = D::open(node).await.map_err(|it| it.with_server(D::SERVER))?;
    Ok(routes.with_state(Arc::new(data)))
}

async fn write<D: DataSet>(
    State(data): State<Arc<D>>,
    Path(key): Path<String>,
    value: String,
) -> Result<String> {
    let key = data.write(checked(key)?, value).await.map_err(|it| it.with_server(D::SERVER))?;
    Ok(format!("/{}/{key}\n", D::ROUTE))
}

async fn read<D: DataSet>(
    State(data): State<Arc<D>>,
    Path(key): Path<String>,
) -> Result<(StatusCode, String)> {
    Ok(match data.read(checked(key)?).await.map_err(|it| it.with_server(D::SERVER))? {
        Some(value) => (StatusCode::OK, value),
        None => (StatusCode::NOT_FOUND, "no value\n".to_owned()),
    })
}

/// Keys become parts of topics and other names, so they must have no separator or wildcard.
fn checked(key: String) -> Result<String> {
    let is_plain = key.chars().all(|it| it.is_alphanumeric() || "-_".contains(it));
    if is_plain && key.len() <= KEY_BYTES_MAX {
        return Ok(key);
    }
    Err(Error::Invalid(format!(
        "a key has at most {KEY_BYTES_MAX} bytes of letters, digits, - and _"
    )))
}

/// Reads a variable of the environment. The defaults name servers on this machine.
pub fn setting(name: &str, default: &str) -> String {
    std::env::var(name).unwrap_or_else(|_| default.to_owned())
}
