//! Messages as HTTP requests. `sink` sends them; `source` listens, and `receiver` handles one request.
//!
//! | message | request |
//! |---|---|
//! | payload | body |
//! | id | `Idempotency-Key` |
//! | key | `Purlin-Key`, percent-encoded |
//! | headers | headers; those of CloudEvents are percent-encoded |

mod receiver;
mod sink;
mod source;

use std::path::{Path, PathBuf};

use purlin_http::http::HeaderName;

pub use self::{sink::HttpSink, source::HttpSource};

const IDEMPOTENCY_KEY: HeaderName = HeaderName::from_static("idempotency-key");
const KEY: HeaderName = HeaderName::from_static("purlin-key");

/// Whether a header belongs to one connection or one request, and so never to a message.
fn is_transport(name: &HeaderName) -> bool {
    const NAMES: [&str; 10] = [
        "connection",
        "content-length",
        "expect",
        "host",
        "keep-alive",
        "proxy-connection",
        "te",
        "trailer",
        "transfer-encoding",
        "upgrade",
    ];
    NAMES.contains(&name.as_str()) || name == IDEMPOTENCY_KEY || name == KEY
}

fn is_cloud_event(name: &HeaderName) -> bool {
    name.as_str().starts_with("ce-")
}

fn check_identity(cert: Option<&Path>, key: Option<&Path>) -> Result<(), String> {
    let is_valid = cert.is_some() == key.is_some();
    is_valid.then_some(()).ok_or_else(|| "set both cert_file and key_file, or neither".to_owned())
}

fn resolve<const N: usize>(paths: [&mut Option<PathBuf>; N], dir: &Path) {
    paths.into_iter().flatten().for_each(|path| *path = dir.join(&path));
}

/// Reads the tokens in a file, one in each line. The result is not empty. Blocks.
fn read_tokens(path: &Path) -> Result<Vec<String>, String> {
    let text = crate::blocking::read(path)?;
    let tokens = Vec::from_iter(text.lines().map(str::trim).filter(|it| !it.is_empty()));
    if tokens.is_empty() || !tokens.concat().bytes().all(|it| it.is_ascii_graphic()) {
        return Err(format!("{} must have a token of visible ASCII characters", path.display()));
    }
    Ok(tokens.into_iter().map(str::to_owned).collect())
}
