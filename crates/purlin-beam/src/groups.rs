//! Keeps a `:pg` scope and a scope of Purlin's groups equal.
//!
//! Each node announces its own members to the BEAM nodes. The relay adds a proxy for each BEAM member.

use std::{
    collections::{BTreeMap, BTreeSet, btree_map},
    sync::Arc,
};

use purlin_core::text;
use purlin_names::{Entry, Groups};
use purlin_process::{AnyProcess, ExitReason, Metadata, Server as _};

use crate::{
    Pid, Term,
    export::Proxy,
    node::Node,
    pg::{Member, Scope},
};

/// The metadata of a proxy: its node for people, and its encoded pid.
const NODE: &str = "beam_node";
const PID: &str = "beam_pid";

pub(crate) fn pid_of_member(member: &Entry) -> Option<Pid> {
    let term = Term::from_bytes(&text::parse_hex(member.metadata.get(PID)?)?).ok()?;
    if let Term::Pid(pid) = term { Some(pid) } else { None }
}

/// Announces this node's members. Never returns.
pub(crate) async fn announce(node: Arc<Node>, scope: Arc<Scope>, groups: Groups) {
    let is_own = |it: &Entry| it.at.owner == *node.processes.node() && &*it.kind != Proxy::KIND;
    let all = || {
        let listed =
            groups.list("", None, usize::MAX).into_iter().map(|(name, _)| name.to_string());
        listed.chain(scope.read(|it| it.local_groups())).collect::<BTreeSet<_>>()
    };
    let (mut watch, mut changed) = (groups.watch("", groups.revision()), all());
    loop {
        for group in std::mem::take(&mut changed) {
            let members = groups.local_members(&group).into_iter().filter(|it| is_own(it));
            let processes = members.filter_map(|it| node.processes.get(it.process?));
            scope.set_local(&group, processes.map(|it| node.pid_of(&it)).collect());
        }
        let first = watch.next().await;
        for event in std::iter::once(first).chain(std::iter::from_fn(|| watch.try_next())) {
            match event.as_ref().map(|it| it.change.entry()) {
                Ok(entry) => changed.extend(is_own(entry).then(|| entry.key.to_string())),
                Err(_missed) => changed.extend(all()),
            }
        }
    }
}

/// Keeps a proxy in the group of each BEAM member, while this node is the relay. Never returns.
pub(crate) async fn mirror(node: Arc<Node>, scope: Arc<Scope>, groups: Groups) {
    let (mut is_relay, mut proxies) =
        (node.is_relay.subscribe(), BTreeMap::<Member, AnyProcess>::new());
    is_relay.mark_changed();
    loop {
        let changed = tokio::select! {
            biased;
            _ = is_relay.changed() => scope.read(|it| it.remote_members().chain(proxies.keys()).cloned().collect()),
            changed = scope.changes() => changed,
        };
        for member in changed {
            if !*is_relay.borrow() || !scope.read(|it| it.has(&member)) {
                proxies
                    .remove(&member)
                    .into_iter()
                    .for_each(|proxy| proxy.stop(ExitReason::Normal));
            } else if let btree_map::Entry::Vacant(place) = proxies.entry(member.clone()) {
                match join(&node, &groups, &member).await {
                    Ok(proxy) => _ = place.insert(proxy),
                    Err(why) => node
                        .dropped("group", &format!("cannot add a member to {:?}: {why}", member.0)),
                }
            }
        }
    }
}

async fn join(
    node: &Node,
    groups: &Groups,
    (group, pid): &Member,
) -> Result<AnyProcess, purlin_host::BoxError> {
    let encoded = text::hex(&Term::Pid(pid.clone()).to_bytes()?);
    let proxy = node.spawn_proxy(None).await?;
    let joined =
        groups.join(group, &proxy, Metadata::from_iter([(NODE, pid.node()), (PID, &encoded)]));
    joined.inspect_err(|_| proxy.stop(ExitReason::Normal))?;
    Ok(proxy)
}
