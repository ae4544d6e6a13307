//! A running node's credentials: expiry warnings, and reloading when their files change.
//!
//! Certificates are renewed more often than nodes are restarted, so the files are polled once a
//! second. Changed files take effect for new connections and datagrams. Invalid files are not
//! applied. Established connections keep their certificates.

use std::{path::Path, sync::Weak, time::Duration};

use purlin_core::WallTime;
use ring::digest;

use crate::{
    certs::{self, CertError},
    datagram::{Datagrams, GossipKeys},
    tls::TlsIdentity,
    transport::Inner,
};

/// How often the files are polled. They are small: reading them takes about 50 µs.
const LOOK_EVERY: Duration = Duration::from_secs(1);

const DAY: Duration = Duration::from_secs(24 * 3600);

/// The expiry times of a node's certificate and of its authority's certificate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct Validity {
    /// When the node's certificate expires. From then on other nodes refuse new connections.
    pub certificate: WallTime,
    /// When the issuing authority's certificate expires. Purlin nodes still accept the authority
    /// after that; other programs do not.
    pub authority: WallTime,
}

impl Validity {
    /// Returns the expiry warning for operators at `now`, as one sentence with the effect and the
    /// remedy. `None` while both certificates are valid for more than 30 days.
    #[must_use]
    pub fn warning(&self, now: WallTime) -> Option<String> {
        let certificate = Step::at(now, self.certificate).map(|_| {
            let end = ending(now, self.certificate);
            match self.certificate <= now {
                true => format!("the certificate of this node {end}: other nodes refuse new connections; renew it with `purlin cert renew`"),
                false => format!("the certificate of this node {end}, and other nodes will refuse it then: renew it with `purlin cert renew`"),
            }
        });
        let authority = || {
            Step::at(now, self.authority).map(|_| {
                let end = ending(now, self.authority);
                format!("the certificate of the cluster's authority {end}: make a new authority, add its certificate to the `tls.ca` file of every node, then issue new certificates")
            })
        };
        certificate.or_else(authority)
    }
}

impl Validity {
    /// Sets the gauges that the expiry alarm uses.
    pub(crate) fn publish(self, now: WallTime) {
        for (of, until) in [("node", self.certificate), ("authority", self.authority)] {
            let left = Duration::from_millis(until.as_millis().saturating_sub(now.as_millis()));
            metrics::gauge!("purlin_net_certificate_seconds_left", "certificate" => of)
                .set(left.as_secs_f64().floor());
        }
    }
}

/// Formats an expiry relative to `now`, such as `ends in 6 days` or `ended 3 hours ago`.
fn ending(now: WallTime, until: WallTime) -> String {
    let (now, until) = (now.as_millis(), until.as_millis());
    let hours = now.abs_diff(until) / 3_600_000;
    let span = match hours {
        0 => "less than an hour".to_owned(),
        1 => "1 hour".to_owned(),
        2..48 => format!("{hours} hours"),
        _ => format!("{} days", hours / 24),
    };
    if until <= now { format!("ended {span} ago") } else { format!("ends in {span}") }
}

/// The thresholds of remaining validity at which an expiry warning is due.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Step {
    Month,
    Week,
    Day,
    Ended,
}

impl Step {
    fn at(now: WallTime, until: WallTime) -> Option<Self> {
        let left = Duration::from_millis(until.as_millis().saturating_sub(now.as_millis()));
        match left {
            Duration::ZERO => Some(Self::Ended),
            _ if left <= DAY => Some(Self::Day),
            _ if left <= 7 * DAY => Some(Self::Week),
            _ if left <= 30 * DAY => Some(Self::Month),
            _ => None,
        }
    }
}

/// Decides when to warn about expiry: once per threshold and certificate.
#[derive(Debug, Default)]
pub(crate) struct Reminder {
    certificate: Option<(WallTime, Step)>,
    authority: Option<(WallTime, Step)>,
}

impl Reminder {
    /// The warning that is due at `now`, if any.
    pub(crate) fn due(&mut self, now: WallTime, validity: Validity) -> Option<String> {
        let certificate = Self::is_news(&mut self.certificate, now, validity.certificate);
        let authority = Self::is_news(&mut self.authority, now, validity.authority);
        if certificate || authority { validity.warning(now) } else { None }
    }

    fn is_news(told: &mut Option<(WallTime, Step)>, now: WallTime, until: WallTime) -> bool {
        let step = Step::at(now, until).map(|step| (until, step));
        let is_news = step.is_some() && *told != step;
        *told = step;
        is_news
    }
}

/// A hash that detects changed file contents without keeping a copy of the secrets.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Fingerprint([u8; 32]);

impl Fingerprint {
    pub(crate) fn of<'a>(texts: impl IntoIterator<Item = &'a str>) -> Self {
        Self::of_contents(texts.into_iter().map(|text| Some(text.as_bytes())))
    }

    /// Hashes the current contents of the files. An unreadable file counts as changed.
    pub(crate) fn of_files<'a>(paths: impl IntoIterator<Item = &'a Path>) -> Self {
        Self::of_contents(paths.into_iter().map(|path| certs::read(path).ok()))
    }

    fn of_contents(contents: impl IntoIterator<Item = Option<impl AsRef<[u8]>>>) -> Self {
        let mut all = digest::Context::new(&digest::SHA256);
        for content in contents {
            // Hash fixed-length digests, so that different lists never produce the same input.
            match content {
                Some(content) => {
                    all.update(digest::digest(&digest::SHA256, content.as_ref()).as_ref());
                }
                None => all.update(&[0; 32]),
            }
        }
        Self(*all.finish().as_ref().first_chunk().expect("SHA-256 has 32 bytes"))
    }
}

/// Files that belong together and are read again when they have changed.
#[derive(Debug)]
struct Watched {
    /// The fingerprint at the last load, successful or not.
    taken: Fingerprint,
    /// The fingerprint at the last poll.
    seen: Fingerprint,
}

impl Watched {
    fn new(taken: Fingerprint) -> Self {
        Self { taken, seen: taken }
    }

    /// Whether to reload: the files changed since the last load and were the same in two
    /// consecutive polls. The wait is needed because a certificate and its key are not written
    /// atomically.
    fn look(&mut self, found: Fingerprint) -> bool {
        let has_settled = found == self.seen;
        self.seen = found;
        let is_due = has_settled && found != self.taken;
        if is_due {
            self.taken = found;
        }
        is_due
    }
}

/// The files that a transport's credentials came from. Locked during a reload, so that the later of
/// two concurrent reloads reads the newer content.
#[derive(Debug)]
pub(crate) struct Files {
    tls: Option<Watched>,
    gossip: Option<Watched>,
}

impl Files {
    pub(crate) fn of(tls: &TlsIdentity, gossip: &GossipKeys) -> Self {
        Self {
            tls: tls.fingerprint().map(Watched::new),
            gossip: gossip.fingerprint().map(Watched::new),
        }
    }

    /// Whether none of the credentials came from files.
    pub(crate) fn is_empty(&self) -> bool {
        self.tls.is_none() && self.gossip.is_none()
    }
}

/// Reads the files of `transport` again whenever they change, until it closes.
pub(crate) async fn watch(transport: Weak<Inner>, datagrams: Datagrams) {
    loop {
        tokio::time::sleep(LOOK_EVERY).await;
        let Some(inner) = transport.upgrade() else { return };
        let datagrams = datagrams.clone();
        // File reads can block on a slow disk.
        if tokio::task::spawn_blocking(move || look(&inner, &datagrams)).await.is_err() {
            // The runtime is shutting down.
            return;
        }
    }
}

fn look(transport: &Inner, datagrams: &Datagrams) {
    let report = |reloaded: Result<(), CertError>| {
        if let Err(error) = reloaded {
            tracing::warn!(%error, "a changed file is not used; what was read before stays in force");
        }
    };
    let (mut files, config) = (transport.credentials().lock(), transport.config());
    if let Some(watched) = &mut files.tls
        && config.tls.fingerprint_of_files().is_some_and(|found| watched.look(found))
    {
        report(reload_tls(transport));
    }
    if let Some(watched) = &mut files.gossip
        && config.gossip_keys.fingerprint_of_file().is_some_and(|found| watched.look(found))
    {
        report(reload_gossip_keys(transport, datagrams));
    }
}

/// Reloads all credentials that came from files. If a file is invalid, the credentials read from it
/// earlier stay in use.
pub(crate) fn reload(transport: &Inner, datagrams: &Datagrams) -> Result<(), CertError> {
    let (mut files, config) = (transport.credentials().lock(), transport.config());
    let mut outcome = Ok(());
    if let Some(found) = config.tls.fingerprint_of_files() {
        files.tls = Some(Watched::new(found));
        outcome = reload_tls(transport);
    }
    if let Some(found) = config.gossip_keys.fingerprint_of_file() {
        files.gossip = Some(Watched::new(found));
        let gossip = reload_gossip_keys(transport, datagrams);
        outcome = outcome.and(gossip);
    }
    outcome
}

fn reload_tls(transport: &Inner) -> Result<(), CertError> {
    let (tls, node) = (&transport.config().tls, transport.node());
    tls.reload_for(&node.name, transport.around().clock.wall())?;
    let Validity { certificate, authority } = tls.validity();
    tracing::info!(
        %node,
        valid_until = %certs::date(certificate),
        authority_valid_until = %certs::date(authority),
        "certificate, key and authorities reloaded"
    );
    Ok(())
}

fn reload_gossip_keys(transport: &Inner, datagrams: &Datagrams) -> Result<(), CertError> {
    let keys = transport.config().gossip_keys.read_again()?;
    tracing::info!(node = %transport.node(), keys = keys.count(), "gossip keys reloaded");
    datagrams.set_keys(&keys);
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    const NOW: WallTime = WallTime::from_millis(1_763_617_920_000);

    fn after(span: Duration) -> WallTime {
        WallTime::from_millis(NOW.as_millis() + u64::try_from(span.as_millis()).unwrap())
    }

    fn ends(certificate: Duration) -> Validity {
        Validity { certificate: after(certificate), authority: after(4000 * DAY) }
    }

    #[test]
    fn a_warning_is_given_once_30_days_7_days_and_1_day_before_the_end_and_at_the_end() {
        let mut reminder = Reminder::default();
        let validity = ends(40 * DAY);
        let mut warned = Vec::new();
        for hour in 0..24 * 42_u32 {
            let passed = hour * DAY / 24;
            if reminder.due(after(passed), validity).is_some() {
                warned.push(hour / 24);
            }
        }
        assert_eq!(warned, [10, 33, 39, 40]);
    }

    #[test]
    fn a_renewed_certificate_ends_the_warnings_until_it_ends_itself() {
        let mut reminder = Reminder::default();
        assert!(reminder.due(NOW, ends(3 * DAY)).is_some());
        assert_eq!(reminder.due(NOW, ends(90 * DAY)), None);
        assert!(reminder.due(after(88 * DAY), ends(90 * DAY)).is_some());
    }

    #[test]
    fn a_warning_names_time_effect_and_remedy() {
        let warning = ends(6 * DAY).warning(NOW).unwrap();
        assert!(warning.contains("ends in 6 days") && warning.contains("cert renew"), "{warning}");
        let ended = ends(DAY).warning(after(3 * DAY)).unwrap();
        assert!(ended.contains("ended 2 days ago") && ended.contains("refuse"), "{ended}");
        let authority = Validity { certificate: after(90 * DAY), authority: after(DAY) };
        assert!(authority.warning(NOW).unwrap().contains("authority ends in 24 hours"));
        assert_eq!(ends(31 * DAY).warning(NOW), None);
    }

    #[test]
    fn files_are_read_again_once_they_have_settled() {
        let [old, half, new] = ["old", "half", "new"].map(|text| Fingerprint::of([text]));
        let mut watched = Watched::new(old);
        let looks = [old, half, new, new, new, old, old];
        assert_eq!(
            looks.map(|found| watched.look(found)),
            [false, false, false, true, false, false, true]
        );
    }

    #[test]
    fn a_file_that_vanished_differs_from_an_empty_one() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("key");
        let gone = Fingerprint::of_files([&*path]);
        fs::write(&path, "").unwrap();
        let empty = Fingerprint::of_files([&*path]);
        assert!(gone != empty && empty == Fingerprint::of([""]));
    }
}
