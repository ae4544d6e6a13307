//! The shapes of a value and of its reply, and the table of all that this process knows.
//!
//! The table belongs to the process and not to a node, because a fingerprint identifies its signature everywhere.

use std::{
    cell::Cell,
    collections::BTreeMap,
    sync::{PoisonError, RwLock},
};

use crate::Fnv1a;
use crate::postcard;
use serde::de::DeserializeOwned;

use crate::shape::{probe::shape_of, tree::Shape};

/// The limit of the encoded signatures that other nodes have sent. Beyond it, their values of other types are refused.
const FOREIGN_BYTES_MAX: usize = 8 << 20;
const RECENT: usize = 64;

/// The shapes of a value and of its reply.
#[derive(Debug)]
pub struct Signature {
    pub(crate) fingerprint: u64,
    pub(crate) value: Shape,
    pub(crate) reply: Shape,
    /// Whether a part of a shape is unknown, so that equal fingerprints prove nothing.
    pub(crate) needs_names: bool,
    encoded: Vec<u8>,
}

/// Probes a pair of types. Its address identifies them, because `TypeId` would need a bound that topics lack.
/// Two types share an address only if the linker has found their probes equal.
type Probe = fn() -> [(Shape, bool); 2];

/// Signatures are never removed, because a process meets only the types of a few releases.
struct Table {
    by_type: BTreeMap<usize, &'static Signature>,
    by_fingerprint: BTreeMap<u64, &'static Signature>,
    foreign_bytes: usize,
}

static TABLE: RwLock<Table> = RwLock::new(Table {
    by_type: BTreeMap::new(),
    by_fingerprint: BTreeMap::new(),
    foreign_bytes: 0,
});

thread_local! {
    /// Saves the lock for each message.
    static LAST_USED: [Cell<Option<(usize, &'static Signature)>>; RECENT] =
        const { [const { Cell::new(None) }; RECENT] };
}

impl Signature {
    /// Returns the signature of values of `T` with replies of `R`.
    #[inline]
    #[must_use]
    pub fn of<T: DeserializeOwned, R: DeserializeOwned>() -> &'static Self {
        let probe: Probe = || [shape_of::<T>(), shape_of::<R>()];
        // One pair of types can have a probe in each codegen unit, so their names would share a slot. Functions are aligned.
        let (id, slot) = (probe as usize, probe as usize / 16 % RECENT);
        match LAST_USED.with(|all| all[slot].get()) {
            Some((known, signature)) if known == id => signature,
            _ => Self::of_type(id, slot, probe),
        }
    }

    #[cold]
    fn of_type(id: usize, slot: usize, probe: Probe) -> &'static Self {
        let known = TABLE.read().unwrap_or_else(PoisonError::into_inner).by_type.get(&id).copied();
        let signature = known.unwrap_or_else(|| {
            let [value, reply] = probe();
            let encoded = postcard::to_vec(&(&value.0, &reply.0)).expect("a shape is plain data");
            let own = Self::new((value.0, reply.0), value.1 || reply.1, encoded);
            let mut table = TABLE.write().unwrap_or_else(PoisonError::into_inner);
            let own = *table.by_type.entry(id).or_insert_with(|| Box::leak(Box::new(own)));
            table.by_fingerprint.insert(own.fingerprint, own);
            own
        });
        LAST_USED.with(|all| all[slot].set(Some((id, signature))));
        signature
    }

    fn new((value, reply): (Shape, Shape), needs_names: bool, encoded: Vec<u8>) -> Self {
        Self { fingerprint: Fnv1a::hash(&encoded), value, reply, needs_names, encoded }
    }

    /// Returns the signature with `fingerprint`, if this process has used or learnt it.
    #[must_use]
    pub fn find(fingerprint: u64) -> Option<&'static Self> {
        TABLE
            .read()
            .unwrap_or_else(PoisonError::into_inner)
            .by_fingerprint
            .get(&fingerprint)
            .copied()
    }

    /// Remembers the result of another node's [`Signature::encoded`], unless it is malformed or the table is full.
    pub fn learn(encoded: &[u8]) {
        if Self::find(Fnv1a::hash(encoded)).is_none()
            && let Ok(shapes) = postcard::from_bytes(encoded)
        {
            let (foreign, mut table) = (
                Self::new(shapes, false, encoded.to_vec()),
                TABLE.write().unwrap_or_else(PoisonError::into_inner),
            );
            if table.foreign_bytes + encoded.len() <= FOREIGN_BYTES_MAX {
                table.foreign_bytes += encoded.len();
                table
                    .by_fingerprint
                    .entry(foreign.fingerprint)
                    .or_insert_with(|| Box::leak(Box::new(foreign)));
            }
        }
    }

    /// Returns the bytes for [`Signature::learn`].
    #[must_use]
    pub fn encoded(&self) -> &[u8] {
        &self.encoded
    }

    /// Returns the number that identifies this signature.
    #[must_use]
    pub fn fingerprint(&self) -> u64 {
        self.fingerprint
    }
}
