//! Certificate expiry: the warnings for operators and the gauges for alarms.

use std::time::Duration;

use purlin_core::WallTime;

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
        let certificate = Threshold::at(now, self.certificate).map(|_| {
            let end = describe_expiry(now, self.certificate);
            match self.certificate <= now {
                true => format!("the certificate of this node {end}: other nodes refuse new connections; renew it with `purlin cert renew`"),
                false => format!("the certificate of this node {end}, and other nodes will refuse it then: renew it with `purlin cert renew`"),
            }
        });
        let authority = || {
            Threshold::at(now, self.authority).map(|_| {
                let end = describe_expiry(now, self.authority);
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

/// Formats an expiry relative to `now`, such as `expires in 6 days` or `expired 3 hours ago`.
fn describe_expiry(now: WallTime, until: WallTime) -> String {
    let (now, until) = (now.as_millis(), until.as_millis());
    let hours = now.abs_diff(until) / 3_600_000;
    let span = match hours {
        0 => "less than an hour".to_owned(),
        1 => "1 hour".to_owned(),
        2..48 => format!("{hours} hours"),
        _ => format!("{} days", hours / 24),
    };
    if until <= now { format!("expired {span} ago") } else { format!("expires in {span}") }
}

/// The thresholds of remaining validity at which an expiry warning is due.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Threshold {
    Month,
    Week,
    Day,
    Expired,
}

impl Threshold {
    fn at(now: WallTime, until: WallTime) -> Option<Self> {
        let left = Duration::from_millis(until.as_millis().saturating_sub(now.as_millis()));
        match left {
            Duration::ZERO => Some(Self::Expired),
            _ if left <= DAY => Some(Self::Day),
            _ if left <= 7 * DAY => Some(Self::Week),
            _ if left <= 30 * DAY => Some(Self::Month),
            _ => None,
        }
    }
}

/// Decides when to warn about expiry: once per threshold and certificate.
#[derive(Debug, Default)]
pub(crate) struct ExpiryWarnings {
    certificate: Option<(WallTime, Threshold)>,
    authority: Option<(WallTime, Threshold)>,
}

impl ExpiryWarnings {
    /// The warning that is due at `now`, if any.
    pub(crate) fn due(&mut self, now: WallTime, validity: Validity) -> Option<String> {
        let certificate = Self::is_new_threshold(&mut self.certificate, now, validity.certificate);
        let authority = Self::is_new_threshold(&mut self.authority, now, validity.authority);
        if certificate || authority { validity.warning(now) } else { None }
    }

    fn is_new_threshold(
        reported: &mut Option<(WallTime, Threshold)>,
        now: WallTime,
        until: WallTime,
    ) -> bool {
        let threshold = Threshold::at(now, until).map(|threshold| (until, threshold));
        let is_new_threshold = threshold.is_some() && *reported != threshold;
        *reported = threshold;
        is_new_threshold
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: WallTime = WallTime::from_millis(1_763_617_920_000);

    fn after(span: Duration) -> WallTime {
        WallTime::from_millis(NOW.as_millis() + u64::try_from(span.as_millis()).unwrap())
    }

    fn ends(certificate: Duration) -> Validity {
        Validity { certificate: after(certificate), authority: after(4000 * DAY) }
    }

    #[test]
    fn each_expiry_threshold_warns_once() {
        let mut warnings = ExpiryWarnings::default();
        let validity = ends(40 * DAY);
        let mut warned = Vec::new();
        for hour in 0..24 * 42_u32 {
            let passed = hour * DAY / 24;
            if warnings.due(after(passed), validity).is_some() {
                warned.push(hour / 24);
            }
        }
        assert_eq!(warned, [10, 33, 39, 40]);
    }

    #[test]
    fn a_renewal_resets_the_expiry_warnings() {
        let mut warnings = ExpiryWarnings::default();
        assert!(warnings.due(NOW, ends(3 * DAY)).is_some());
        assert_eq!(warnings.due(NOW, ends(90 * DAY)), None);
        assert!(warnings.due(after(88 * DAY), ends(90 * DAY)).is_some());
    }

    #[test]
    fn a_warning_describes_the_expiry_with_its_remedy() {
        let warning = ends(6 * DAY).warning(NOW).unwrap();
        assert!(
            warning.contains("expires in 6 days") && warning.contains("cert renew"),
            "{warning}"
        );
        let ended = ends(DAY).warning(after(3 * DAY)).unwrap();
        assert!(ended.contains("expired 2 days ago") && ended.contains("refuse"), "{ended}");
        let authority = Validity { certificate: after(90 * DAY), authority: after(DAY) };
        assert!(authority.warning(NOW).unwrap().contains("authority expires in 24 hours"));
        assert_eq!(ends(31 * DAY).warning(NOW), None);
    }
}
