//! Selects the addresses to dial from the EndpointSlices of a Service. No I/O.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use serde::Deserialize;

use crate::backend::{Failure, Listing};

/// The most endpoints that are kept. An empty slice counts as one.
const ENDPOINTS_MAX: usize = 20_000;

/// Selects the port and the pods of a Service to dial.
pub(super) struct Selection {
    pub(super) port: String,
    pub(super) ready_only: bool,
}

/// An EndpointSlice. The server writes `null` for an empty list.
#[derive(Deserialize)]
pub(super) struct Slice {
    metadata: Metadata,
    endpoints: Option<Vec<Endpoint>>,
    ports: Option<Vec<Port>>,
}

#[derive(Deserialize)]
struct Metadata {
    name: String,
}

#[derive(Deserialize)]
struct Port {
    name: Option<String>,
    port: Option<i64>,
}

#[derive(Deserialize)]
struct Endpoint {
    /// Kubernetes defines only the first address.
    addresses: Vec<String>,
    #[serde(default)]
    conditions: Conditions,
    zone: Option<String>,
}

#[derive(Deserialize, Default)]
struct Conditions {
    ready: Option<bool>,
    serving: Option<bool>,
    terminating: Option<bool>,
}

impl Slice {
    fn endpoints(&self) -> &[Endpoint] {
        self.endpoints.as_deref().unwrap_or_default()
    }

    fn weight(&self) -> usize {
        self.endpoints().len().max(1)
    }

    fn port(&self, name: &str) -> Option<i64> {
        self.ports.iter().flatten().find(|port| port.name.as_deref() == Some(name))?.port
    }
}

impl Endpoint {
    fn host(&self) -> &str {
        self.addresses.first().map_or("", String::as_str)
    }

    /// `ready` is always true if the Service publishes addresses that are not ready.
    fn passes_readiness_probe(&self) -> bool {
        self.conditions.serving.or(self.conditions.ready).unwrap_or(true)
    }
}

/// The slices of one Service, by name.
#[derive(Default)]
pub(super) struct Slices {
    by_name: BTreeMap<String, Slice>,
    weight: usize,
}

impl Slices {
    pub(super) fn insert(&mut self, slice: Slice) -> Result<(), Failure> {
        self.remove(&slice);
        if self.weight + slice.weight() > ENDPOINTS_MAX {
            let reason = format!("the Service exceeds limit of {ENDPOINTS_MAX} endpoints");
            return Err(Failure::new(&reason));
        }
        self.weight += slice.weight();
        self.by_name.insert(slice.metadata.name.clone(), slice);
        Ok(())
    }

    pub(super) fn remove(&mut self, slice: &Slice) {
        self.weight -= self.by_name.remove(&slice.metadata.name).map_or(0, |old| old.weight());
    }

    /// Returns the addresses that the node at `own` dials.
    pub(super) fn listing(&self, selection: &Selection, own: IpAddr) -> Result<Listing, Failure> {
        if self.by_name.is_empty() {
            return Err(Failure::new(&"no EndpointSlice exists: check the Service's name"));
        }
        let endpoints = || {
            let slices = self.by_name.values();
            slices.flat_map(|slice| slice.endpoints().iter().map(move |pod| (slice, pod)))
        };
        // A pod is in two slices while the controller moves it, and one of them may be stale.
        let terminating = endpoints().filter(|(_, pod)| pod.conditions.terminating == Some(true));
        let terminating: BTreeSet<_> = terminating.map(|(_, pod)| pod.host()).collect();
        let mut listing = Listing::default();
        for (slice, pod) in endpoints() {
            let ip = pod.host().parse::<IpAddr>().ok();
            if ip == Some(own) {
                listing.zone.clone_from(&pod.zone);
            }
            // A dual-stack Service lists each pod twice, but a node advertises one address.
            let is_other_family = ip.is_some_and(|ip| ip.is_ipv4() != own.is_ipv4());
            let is_unready = selection.ready_only && !pod.passes_readiness_probe();
            if is_other_family || is_unready || terminating.contains(pod.host()) {
                continue;
            }
            match slice.port(&selection.port) {
                Some(port) => listing.add_host(pod.host(), port),
                None => {
                    listing.skip(&format!("the Service has no port named {:?}", selection.port))
                }
            }
        }
        Ok(listing)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn slice(name: &str, endpoints: &Value) -> Slice {
        let ports = json!([{ "name": "http", "port": 4900 }, { "name": "cluster", "port": 7400 }]);
        let slice = json!({ "metadata": { "name": name }, "ports": ports, "endpoints": endpoints });
        serde_json::from_value(slice).unwrap()
    }

    fn listing(port: &str, ready_only: bool, endpoints: &[Value]) -> Listing {
        let mut slices = Slices::default();
        for (name, endpoints) in ["a", "b"].into_iter().zip(endpoints) {
            slices.insert(slice(name, endpoints)).unwrap();
        }
        slices.listing(&Selection { port: port.into(), ready_only }, [10, 0, 0, 1].into()).unwrap()
    }

    fn addresses(ready_only: bool, endpoints: &[Value]) -> Vec<String> {
        listing("cluster", ready_only, endpoints)
            .addresses
            .iter()
            .map(ToString::to_string)
            .collect()
    }

    #[test]
    fn a_pod_that_is_terminating_in_any_slice_is_not_dialled() {
        let stale = json!([{ "addresses": ["10.0.0.2"] }, { "addresses": ["10.0.0.3"] }]);
        let conditions = json!({ "ready": true, "terminating": true });
        let current = json!([{ "addresses": ["10.0.0.2"], "conditions": conditions }]);
        assert_eq!(addresses(false, &[stale, current]), ["10.0.0.3:7400"]);
    }

    #[test]
    fn a_pod_that_is_not_ready_is_skipped_only_on_request() {
        let conditions = json!({ "ready": true, "serving": false });
        let pods = [json!([{ "addresses": ["10.0.0.2"], "conditions": conditions }]), Value::Null];
        assert_eq!(addresses(false, &pods), ["10.0.0.2:7400"]);
        assert_eq!(addresses(true, &pods), [""; 0]);
    }

    #[test]
    fn a_dual_stack_pod_is_dialled_at_one_address() {
        let pods = [json!([{ "addresses": ["10.0.0.2"] }]), json!([{ "addresses": ["fd00::2"] }])];
        assert_eq!(addresses(false, &pods), ["10.0.0.2:7400"]);
    }

    #[test]
    fn a_missing_port_is_reported_by_name() {
        let listing = listing("gossip", false, &[json!([{ "addresses": ["10.0.0.2"] }])]);
        assert_eq!(listing.problem.unwrap().reason, "the Service has no port named \"gossip\"");
    }

    #[test]
    fn the_stored_endpoints_are_bounded() {
        let half = Value::Array(vec![json!({ "addresses": [] }); ENDPOINTS_MAX / 2]);
        let mut slices = Slices::default();
        let inserted = ["a", "b", "b", "c"].map(|name| slices.insert(slice(name, &half)).is_ok());
        assert_eq!(inserted, [true, true, true, false]);
    }
}
