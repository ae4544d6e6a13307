//! Tests groups of real nodes in one process, with loopback TLS, disks, kills and partitions.
#![expect(clippy::unwrap_used, reason = "a broken fixture is a failed test")]

mod commands;
mod disks;
mod fixture;
mod logs;
mod members;
mod on_disk;
mod quiet;
mod upgrade;

use std::{
    collections::BTreeSet,
    io,
    path::{Path, PathBuf},
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use fixture::*;
use futures_util::{FutureExt as _, future::join_all};
use minicbor::{Decode, Encode};
use purlin_consensus::{
    CommandError, Effects, Machine, Meta, RaftConfig, ReadError, Role,
    node::GroupError,
    snapshot::{SnapshotError, SnapshotReader, SnapshotWriter},
};
use purlin_core::{NodeName, Outcome};
use purlin_fixtures::{TIMEOUT, until};
use purlin_net::{Direction, FaultRule};
use purlin_store::FaultyDisk;
