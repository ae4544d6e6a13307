//! The protocol of a `:pg` scope, as a pure state machine.
//!
//! Each node announces its own members. A node gets the full list before any change, because a leave
//! from a group that it does not know would end its scope process.

use std::collections::{BTreeMap, BTreeSet};

use crate::{Pid, Term};

/// The members that are kept of one node.
const MEMBERS_MAX: usize = 1 << 20;

/// A group's name in Purlin, and a process.
pub(crate) type Member = (String, Pid);

#[derive(Debug)]
pub(super) enum Input {
    Discover(Pid),
    Sync(Pid, Vec<Member>),
    Join(Pid, Vec<Member>),
    Leave(Pid, Vec<Member>),
    Down(Pid),
    /// All members of a group on this node.
    Local(String, BTreeSet<Pid>),
}

#[derive(Debug, PartialEq)]
pub(super) enum Output {
    Send(Pid, Term),
    Changed(Member),
}

#[derive(Debug)]
pub(crate) struct Membership {
    me: Pid,
    local: BTreeMap<String, BTreeSet<Pid>>,
    /// By the scope's process on another node. A process can join a group several times.
    remote: BTreeMap<Pid, BTreeMap<Member, usize>>,
}

impl Membership {
    pub(super) fn new(me: Pid) -> Self {
        Self { me, local: BTreeMap::new(), remote: BTreeMap::new() }
    }

    pub(crate) fn has(&self, member: &Member) -> bool {
        self.remote.values().any(|members| members.contains_key(member))
    }

    pub(crate) fn remote_members(&self) -> impl Iterator<Item = &Member> {
        self.remote.values().flat_map(BTreeMap::keys)
    }

    pub(crate) fn local_groups(&self) -> Vec<String> {
        self.local.keys().cloned().collect()
    }

    pub(super) fn step(&mut self, input: Input, out: &mut Vec<Output>) {
        match input {
            Input::Discover(peer) => {
                out.push(Output::Send(peer.clone(), self.sync()));
                if !self.remote.contains_key(&peer) {
                    out.push(Output::Send(peer.clone(), discover(&self.me)));
                    self.remote.insert(peer, BTreeMap::new());
                }
            }
            Input::Sync(peer, members) => {
                match self.remote.insert(peer.clone(), BTreeMap::new()) {
                    Some(earlier) => out.extend(earlier.into_keys().map(Output::Changed)),
                    None => out.push(Output::Send(peer.clone(), self.sync())),
                }
                self.step(Input::Join(peer, members), out);
            }
            Input::Join(peer, joined) => {
                let Some(members) = self.remote.get_mut(&peer) else { return };
                for member in joined.into_iter().take(MEMBERS_MAX - members.len()) {
                    *members.entry(member.clone()).or_default() += 1;
                    out.push(Output::Changed(member));
                }
            }
            Input::Leave(peer, left) => {
                let Some(members) = self.remote.get_mut(&peer) else { return };
                for member in left {
                    match members.get_mut(&member) {
                        Some(count @ 2..) => *count -= 1,
                        _ => out.extend(members.remove(&member).map(|_| Output::Changed(member))),
                    }
                }
            }
            Input::Down(peer) => {
                out.extend(
                    self.remote.remove(&peer).unwrap_or_default().into_keys().map(Output::Changed),
                );
            }
            Input::Local(group, pids) => self.set_local(group, pids, out),
        }
    }

    fn set_local(&mut self, name: String, now: BTreeSet<Pid>, out: &mut Vec<Output>) {
        let (before, group) = (self.local.remove(&name).unwrap_or_default(), group_term(&name));
        let (me, mut changes) = (Term::Pid(self.me.clone()), Vec::new());
        if !before.is_subset(&now) {
            let groups = Term::List(vec![group.clone()]);
            changes.push(Term::tuple([
                Term::atom("leave"),
                me.clone(),
                list(before.difference(&now)),
                groups,
            ]));
        }
        if !now.is_subset(&before) {
            changes.push(Term::tuple([
                Term::atom("join"),
                me,
                group,
                list(now.difference(&before)),
            ]));
        }
        for peer in self.remote.keys() {
            out.extend(changes.iter().map(|change| Output::Send(peer.clone(), change.clone())));
        }
        self.local.extend((!now.is_empty()).then_some((name, now)));
    }

    fn sync(&self) -> Term {
        let groups = self
            .local
            .iter()
            .map(|(name, pids)| Term::tuple([group_term(name), list(pids.iter())]));
        let sync = Term::tuple([
            Term::atom("sync"),
            Term::Pid(self.me.clone()),
            Term::List(groups.collect()),
        ]);
        Term::tuple([Term::atom("$gen_cast"), sync])
    }
}

impl Input {
    pub(super) fn parse(message: &Term) -> Option<Self> {
        Some(match message.tagged()? {
            ("discover", [Term::Pid(peer), ..]) => Self::Discover(peer.clone()),
            ("join", [Term::Pid(peer), group, pids]) => {
                Self::Join(peer.clone(), members(group, pids).collect())
            }
            ("leave", [Term::Pid(peer), pids, Term::List(groups)]) => {
                let left = groups.iter().flat_map(|it| members(it, pids));
                Self::Leave(peer.clone(), left.take(MEMBERS_MAX).collect())
            }
            ("$gen_cast", [cast]) => {
                let ("sync", [Term::Pid(peer), Term::List(groups)]) = cast.tagged()? else {
                    return None;
                };
                let pairs = groups.iter().filter_map(|it| match it {
                    Term::Tuple(pair) => Some(members(pair.first()?, pair.get(1)?)),
                    _ => None,
                });
                Self::Sync(peer.clone(), pairs.flatten().collect())
            }
            _ => return None,
        })
    }
}

/// Returns a group of a join or a list of members that has no name in Purlin.
pub(super) fn unnamed_group(message: &Term) -> Option<&Term> {
    let is_unnamed = |group: &&Term| group_name(group).is_none();
    match message.tagged()? {
        ("join", [_, group, _]) => Some(group).filter(is_unnamed),
        ("$gen_cast", [cast]) => {
            let ("sync", [_, Term::List(groups)]) = cast.tagged()? else { return None };
            groups
                .iter()
                .filter_map(|it| if let Term::Tuple(pair) = it { pair.first() } else { None })
                .find(is_unnamed)
        }
        _ => None,
    }
}

pub(super) fn discover(me: &Pid) -> Term {
    Term::tuple([Term::atom("discover"), Term::Pid(me.clone())])
}

fn list<'a>(pids: impl Iterator<Item = &'a Pid>) -> Term {
    Term::List(pids.cloned().map(Term::Pid).collect())
}

/// `pids` is one pid or a list. A group without a name in Purlin has no members.
fn members<'a>(group: &Term, pids: &'a Term) -> impl Iterator<Item = Member> + use<'a> {
    let pids = if let Term::List(all) = pids { &all[..] } else { std::slice::from_ref(pids) };
    let name = group_name(group);
    pids.iter().filter_map(move |it| {
        if let Term::Pid(pid) = it { Some((name.clone()?, pid.clone())) } else { None }
    })
}

/// Returns a group's name in Purlin: the text of a binary, or else the term in Elixir's syntax.
pub(super) fn group_name(group: &Term) -> Option<String> {
    let name = match (group.as_text(), group.as_atom()) {
        (Some(text), _) => text.to_owned(),
        (_, Some(module)) if module.starts_with("Elixir.") => module.to_owned(),
        _ => group.brief(),
    };
    (name.len() <= purlin_names::row::KEY_BYTES_MAX && group_term(&name) == *group).then_some(name)
}

pub(super) fn group_term(name: &str) -> Term {
    let literal = match name.as_bytes() {
        [b':' | b'{', ..] => name.parse::<Term>().ok().filter(|it| it.to_string() == name),
        _ => name.starts_with("Elixir.").then(|| Term::atom(name)),
    };
    // A term that cannot be encoded would keep the whole list of groups from being sent.
    literal.filter(|it| it.to_bytes().is_ok()).unwrap_or_else(|| Term::text(name))
}
