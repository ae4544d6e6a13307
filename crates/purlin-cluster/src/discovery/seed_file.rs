//! Seeds from a file that an operator or another program maintains.

use std::{
    collections::BTreeSet,
    io,
    net::SocketAddr,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use futures_util::future::BoxFuture;
use purlin_core::{
    Clock, Instant, Rng,
    text::{self, TextError},
};
use tokio::io::AsyncReadExt;

use super::{Discovery, DiscoveryError, SeedAddr, refresh::Schedule, static_seeds::SeedResolver};

/// The largest seed file that is read: about 40,000 addresses.
const FILE_BYTES_MAX: u64 = 1 << 20;

/// A watched file with one `host:port` per line.
///
/// `#` begins a comment, and blank lines are ignored. A change is noticed within
/// [`SeedFile::POLL_INTERVAL`], however it is made: written in place, renamed over, or through a
/// switched symbolic link, as Kubernetes does. The content is compared, not the time stamp. A file
/// that is missing, unreadable or has a bad line leaves the last valid list in use. The error for a
/// bad line includes its number.
#[derive(Debug)]
pub struct SeedFile {
    path: PathBuf,
    clock: Arc<dyn Clock>,
    poll_at: Instant,
    seen: Option<Vec<u8>>,
    reported: Option<DiscoveryError>,
    /// Whether a valid list has been read yet.
    has_list: bool,
    resolver: SeedResolver,
}

impl SeedFile {
    /// How often the file is polled. It is small, and reading it takes about 20 µs.
    pub const POLL_INTERVAL: Duration = Duration::from_secs(1);

    /// Watches `path`, which need not exist yet. `schedule` is for host names in it.
    #[must_use]
    pub fn watch(path: PathBuf, schedule: Schedule, clock: Arc<dyn Clock>, rng: Rng) -> Self {
        let resolver = SeedResolver::new(Vec::new(), schedule, Arc::clone(&clock), rng);
        Self {
            path,
            clock,
            poll_at: Instant::ZERO,
            seen: None,
            reported: None,
            has_list: false,
            resolver,
        }
    }

    async fn next_list(&mut self) -> Result<BTreeSet<SocketAddr>, DiscoveryError> {
        loop {
            if self.poll_at <= self.clock.now() {
                let content = read(&self.path).await;
                self.poll_at = self.clock.now() + Self::POLL_INTERVAL;
                self.on_content(content)?;
            }
            let wait = tokio::time::sleep(self.poll_at.saturating_since(self.clock.now()));
            if !self.has_list {
                wait.await;
                continue;
            }
            tokio::select! {
                biased;
                update = self.resolver.next() => return update,
                () = wait => {}
            }
        }
    }

    /// Applies the file's content if it has changed. A repeated error is reported only once.
    fn on_content(&mut self, content: io::Result<Vec<u8>>) -> Result<(), DiscoveryError> {
        let failure = match content {
            Ok(content) if self.seen.as_ref() == Some(&content) => return Ok(()),
            Ok(content) => {
                let parsed = parse(&self.path, &content);
                self.seen = Some(content);
                match parsed {
                    Ok(seeds) => {
                        self.resolver.replace(seeds);
                        (self.has_list, self.reported) = (true, None);
                        return Ok(());
                    }
                    Err(failure) => failure,
                }
            }
            Err(error) => {
                // Parse the file again when it becomes readable, even if its content is unchanged.
                self.seen = None;
                DiscoveryError::File { path: self.path.clone(), reason: error.to_string() }
            }
        };
        if self.reported.as_ref() == Some(&failure) {
            return Ok(());
        }
        self.reported = Some(failure.clone());
        Err(failure)
    }
}

impl Discovery for SeedFile {
    fn describe(&self) -> String {
        format!("seed file {}", self.path.display())
    }

    fn next(&mut self) -> BoxFuture<'_, Result<BTreeSet<SocketAddr>, DiscoveryError>> {
        Box::pin(self.next_list())
    }
}

async fn read(path: &Path) -> io::Result<Vec<u8>> {
    let mut content = Vec::new();
    let mut file = tokio::fs::File::open(path).await?.take(FILE_BYTES_MAX + 1);
    file.read_to_end(&mut content).await?;
    if content.len() as u64 > FILE_BYTES_MAX {
        return Err(io::Error::other(format!("the file exceeds limit {FILE_BYTES_MAX} bytes")));
    }
    Ok(content)
}

/// All seeds of a file, or the first bad line.
fn parse(path: &Path, content: &[u8]) -> Result<Vec<SeedAddr>, DiscoveryError> {
    let text = match text::decode(content) {
        Ok(text) => text,
        // Comments may use another encoding. An invalid byte in an address still fails that line.
        Err(TextError::NotUtf8 { .. }) => {
            String::from_utf8_lossy(content).trim_start_matches('\u{feff}').to_owned()
        }
        Err(error) => {
            let reason = error.to_string();
            return Err(DiscoveryError::File { path: path.to_owned(), reason });
        }
    };
    let mut seeds = Vec::new();
    for (at, line) in text.lines().enumerate() {
        let seed = line.split('#').next().unwrap_or_default().trim();
        if seed.is_empty() {
            continue;
        }
        let bad = |reason| DiscoveryError::Line {
            path: path.to_owned(),
            line: at + 1,
            text: if text::looks_secret(seed) { "(a key?)" } else { seed }.to_owned(),
            reason,
        };
        seeds.push(SeedAddr::parse(seed).map_err(bad)?);
    }
    Ok(seeds)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_addresses_are_read_from_a_seed_file() {
        let path = Path::new("seeds");
        let seeds = parse(path, b"# ours\n\n10.0.0.1:1 # first\r\n  [fd00::1]:2\n").unwrap();
        assert_eq!(
            seeds.iter().map(SeedAddr::to_string).collect::<Vec<_>>(),
            ["10.0.0.1:1", "[fd00::1]:2"]
        );
        let in_latin1 = parse(path, b"10.0.0.1:1 # B\xfcro\n").unwrap();
        assert_eq!(in_latin1.len(), 1);
    }

    #[test]
    fn an_invalid_line_is_reported_with_its_number() {
        let path = Path::new("seeds");
        let error = parse(path, b"10.0.0.1:1\n\nn2:http\nn3\n").unwrap_err();
        assert_eq!(
            error.to_string(),
            "seed file seeds, line 3: \"n2:http\" is not a valid `host:port`: the port must be a number from 1 to 65535"
        );
    }

    #[test]
    fn a_byte_order_mark_is_ignored() {
        let path = Path::new("seeds");
        assert_eq!(parse(path, b"\xef\xbb\xbf10.0.0.1:1\r\n").unwrap().len(), 1);
    }

    #[test]
    fn a_utf_16_file_is_rejected_as_such() {
        let path = Path::new("seeds");
        let error = parse(path, b"\xff\xfe1\0").unwrap_err().to_string();
        assert!(error.contains("UTF-16"), "{error}");
    }

    #[test]
    fn a_key_in_a_seed_file_is_not_quoted() {
        let key = "0f".repeat(32);
        let error = parse(Path::new("seeds"), key.as_bytes()).unwrap_err();
        assert!(!error.to_string().contains(&key), "{error}");
    }
}
