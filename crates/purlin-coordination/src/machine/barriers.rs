//! Barriers, which block each party until all have arrived.
//!
//! A round opens permanently when the required number of parties wait at the same time. A party
//! whose lease ends earlier leaves the round, and the others keep waiting. After a round has
//! opened, the next arrival starts a new round.

use std::collections::{BTreeMap, BTreeSet};

use minicbor::{Decode, Encode};

use purlin_services::{error::Refused, limits, validate};

use super::{numbers::Numbers, refusals};

/// A round of a barrier.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct Round {
    /// The number of parties required.
    #[n(0)]
    pub parties: u32,
    /// The leases of the parties that have arrived and not left.
    #[n(1)]
    pub arrived: BTreeSet<u64>,
    /// Whether all parties have arrived.
    #[n(2)]
    pub is_open: bool,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Barriers {
    rounds: BTreeMap<String, BTreeMap<u64, Round>>,
    arrivals: usize,
}

impl Barriers {
    pub(super) fn get(&self, name: &str, round: u64) -> Option<&Round> {
        self.rounds.get(name)?.get(&round)
    }

    /// The round that a lease takes part in.
    pub(super) fn of_lease(&self, name: &str, lease: u64) -> Option<(u64, &Round)> {
        let rounds = self.rounds.get(name)?;
        let (id, round) = rounds.iter().find(|(_, round)| round.arrived.contains(&lease))?;
        Some((*id, round))
    }

    /// Records an arrival. Returns its round, which may now be open.
    pub(super) fn arrive(
        &mut self,
        name: &str,
        lease: u64,
        parties: u32,
        numbers: &mut Numbers,
    ) -> Result<(u64, &Round), Refused> {
        validate::quota("arrivals", self.arrivals as u64 + 1, limits::ARRIVALS_MAX as u64)?;
        let waiting = self.rounds.get(name).and_then(|rounds| {
            rounds.iter().find(|(_, round)| !round.is_open).map(|(id, round)| (*id, round.parties))
        });
        if let Some((_, needs)) = waiting
            && needs != parties
        {
            let why = format!("{} {needs}", refusals::OTHER_PARTIES);
            return Err(validate::malformed("parties", parties, &why));
        }
        let id = waiting.map_or_else(|| numbers.next(), |(id, _)| id);
        let empty = Round { parties, arrived: BTreeSet::new(), is_open: false };
        let round = self.rounds.entry(name.to_owned()).or_default().entry(id).or_insert(empty);
        self.arrivals += usize::from(round.arrived.insert(lease));
        round.is_open = round.arrived.len() as u64 >= u64::from(parties);
        Ok((id, round))
    }

    /// Removes a lease from the barrier. Returns whether it had arrived.
    pub(super) fn leave(&mut self, name: &str, lease: u64) -> bool {
        let Some(rounds) = self.rounds.get_mut(name) else {
            return false;
        };
        let mut existing = false;
        rounds.retain(|_, round| {
            existing |= round.arrived.remove(&lease);
            !round.arrived.is_empty()
        });
        if rounds.is_empty() {
            self.rounds.remove(name);
        }
        self.arrivals -= usize::from(existing);
        existing
    }

    pub(super) fn iter(&self) -> impl ExactSizeIterator<Item = (&String, &BTreeMap<u64, Round>)> {
        self.rounds.iter()
    }

    pub(super) fn insert(&mut self, name: String, rounds: BTreeMap<u64, Round>) {
        self.arrivals += rounds.values().map(|round| round.arrived.len()).sum::<usize>();
        self.rounds.insert(name, rounds);
    }
}
