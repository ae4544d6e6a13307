//! One connection to a NATS server. It is never recovered.

use std::{
    future::ready,
    path::{Path, PathBuf},
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

use async_nats::{Auth, AuthError, Client, ConnectOptions, Event, ServerAddr, connection::State};
use nkeys::KeyPair;
use percent_encoding::percent_decode_str;
use purlin_pipeline_engine::Failure;
use tokio::sync::watch;

use crate::connection::{Connection, Endpoint, Schemes, blocking, invalid_url, read};

pub(crate) const SCHEMES: Schemes = ["nats", "tls"];
/// The client closes a connection on which three of these pings get no answer.
const PING_EVERY: Duration = Duration::from_secs(5);
const ANSWER_WITHIN: Duration = Duration::from_secs(5);

/// A connection. It closes when its clones and its subscribers are dropped.
#[derive(Debug, Clone)]
pub(crate) struct Link {
    pub(crate) client: Client,
    /// The first reason why messages may have been lost.
    fault: watch::Receiver<Option<String>>,
}

impl Link {
    /// Connects as `name`. With `no_echo`, the connection does not receive its own messages.
    pub(crate) async fn connect(
        connection: &Connection,
        credentials_file: Option<&Path>,
        name: &str,
        no_echo: bool,
    ) -> Result<Self, Failure> {
        let Endpoint { url, tls } = connection.load(SCHEMES).await?;
        let (servers, auth) =
            parse(&url).ok_or_else(|| Failure::unavailable(invalid_url(SCHEMES)))?;
        let file = credentials_file.map(PathBuf::from);
        let credentials = blocking(move || file.as_deref().map(credentials).transpose()).await?;
        // The client cannot turn reconnecting off. It would send its queued messages on the next connection,
        // ahead of those that the old one has lost. It therefore gets the credentials only once.
        let is_used = AtomicBool::new(false);
        let authenticate = move |nonce: Vec<u8>| {
            ready(match is_used.swap(true, Ordering::Relaxed) {
                true => Err(AuthError::new("the pipeline opens a new connection itself")),
                false => sign(auth.clone(), credentials.as_ref(), &nonce),
            })
        };
        let (report, fault) = watch::channel(None);
        let addresses =
            Vec::from_iter(servers.iter().map(|it| format!("{}:{}", it.host(), it.port())));
        let mut options = ConnectOptions::with_auth_callback(authenticate)
            .name(format!("purlin {name}"))
            .max_reconnects(servers.len())
            .ignore_discovered_servers()
            .ping_interval(PING_EVERY)
            .request_timeout(Some(ANSWER_WITHIN))
            .event_callback(move |event| {
                if event != Event::Connected && event != Event::LameDuckMode {
                    report.send_modify(|fault| _ = fault.get_or_insert_with(|| event.to_string()));
                }
                ready(())
            });
        if let Some(tls) = tls {
            options = options.tls_client_config(tls).require_tls(true);
        }
        if no_echo {
            options = options.no_echo();
        }
        let failed = |why| {
            Failure::unavailable(format!("cannot connect to {}: NATS: {why}", addresses.join(",")))
        };
        Ok(Self { client: Box::pin(options.connect(servers)).await.map_err(failed)?, fault })
    }

    pub(crate) fn is_open(&self) -> bool {
        self.fault.borrow().is_none() && self.client.connection_state() == State::Connected
    }

    /// Waits until the connection is lost, the server refuses an operation, or a subscriber overflows.
    pub(crate) async fn failed(&self) -> Failure {
        let mut fault = self.fault.clone();
        let fault = fault.wait_for(Option::is_some).await.ok().and_then(|it| it.clone());
        unavailable(fault.as_deref().unwrap_or("disconnected"))
    }

    /// Runs `work` until it ends or the connection fails.
    pub(crate) async fn run<T>(
        &self,
        work: impl Future<Output = Result<T, Failure>>,
    ) -> Result<T, Failure> {
        tokio::select! {
            biased;
            result = work => result,
            failure = self.failed() => Err(failure),
        }
    }
}

pub(crate) fn unavailable(why: impl std::fmt::Display) -> Failure {
    Failure::unavailable(format!("NATS: {why}"))
}

/// Reads `SCHEME://USER:PASSWORD@HOST:PORT,HOST:PORT`. A user without a password is a token.
fn parse(url: &str) -> Option<(Vec<ServerAddr>, Auth)> {
    let (scheme, rest) = url.split_once("://")?;
    let (user, hosts) = rest.rsplit_once('@').unwrap_or(("", rest));
    let decode = |text| percent_decode_str(text).decode_utf8().ok().map(String::from);
    let mut auth = Auth::new();
    match user.split_once(':') {
        Some((user, password)) => {
            (auth.username, auth.password) = (Some(decode(user)?), Some(decode(password)?));
        }
        None => auth.token = Some(decode(user)?).filter(|token| !token.is_empty()),
    }
    let server = |host: &str| {
        let host = host.strip_prefix(&format!("{scheme}://")).unwrap_or(host);
        format!("{scheme}://{host}").parse().ok()
    };
    Some((hosts.split(',').map(server).collect::<Option<_>>()?, auth))
}

/// Reads a user's JWT and key from a file that `nsc` has written, or a key alone. Blocks.
fn credentials(path: &Path) -> Result<(Option<String>, KeyPair), String> {
    let text = read(path)?;
    let find = |prefix| text.lines().map(str::trim).find(|line| line.starts_with(prefix));
    let key = find("SU").and_then(|seed| KeyPair::from_seed(seed).ok());
    let key = key.ok_or_else(|| format!("{} has no seed of a NATS user", path.display()))?;
    Ok((find("eyJ").map(String::from), key))
}

fn sign(
    mut auth: Auth,
    credentials: Option<&(Option<String>, KeyPair)>,
    nonce: &[u8],
) -> Result<Auth, AuthError> {
    if let Some((jwt, key)) = credentials {
        auth.signature = Some(key.sign(nonce).map_err(AuthError::new)?);
        (auth.jwt, auth.nkey) = (jwt.clone(), jwt.is_none().then(|| key.public_key()));
    }
    Ok(auth)
}
